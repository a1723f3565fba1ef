//! The management of users and roles.

use prost::Message;

use super::pb::{self, Request};
use super::permission::interval;
use super::store::{ROLE, USER};
use super::validation::ensure;
use super::{Error, Store};

/// The name of both the administrator and the role that permits everything.
pub(super) const ROOT: &str = "root";
/// Every request of a user reads that user's roles.
const MAX_RECORD_BYTES: usize = 256 << 10;

impl Store<'_> {
    pub(super) fn execute_auth(&mut self, request: &Request) -> Result<Vec<u8>, Error> {
        Ok(match request {
            Request::AuthStatus(_) => pb::AuthStatusResponse {
                header: None,
                enabled: self.state.auth_enabled,
                auth_revision: self.state.auth_revision,
            }
            .encode_to_vec(),
            Request::UserGet(get) => pb::RolesResponse {
                header: None,
                roles: self.existing_user(&get.name)?.roles,
            }
            .encode_to_vec(),
            Request::UserList(_) => pb::UsersResponse {
                header: None,
                users: self
                    .all_users()?
                    .into_iter()
                    .map(|user| user.name)
                    .collect(),
            }
            .encode_to_vec(),
            Request::RoleList(_) => pb::RolesResponse {
                header: None,
                roles: self
                    .all_roles()?
                    .into_iter()
                    .map(|role| role.name)
                    .collect(),
            }
            .encode_to_vec(),
            Request::RoleGet(get) => {
                let perm = self.existing_role(&get.role)?.permissions;

                pb::RoleResponse { header: None, perm }.encode_to_vec()
            }
            change => {
                self.change_auth(change)?;
                Vec::new()
            }
        })
    }

    fn existing_user(&self, name: &str) -> Result<pb::User, Error> {
        self.user(name)?.ok_or(Error::USER_NOT_FOUND)
    }

    fn existing_role(&self, name: &str) -> Result<pb::Role, Error> {
        self.role(name)?.ok_or(Error::ROLE_NOT_FOUND)
    }

    fn save_limited(&mut self, table: u8, name: &str, record: &impl Message) -> Result<(), Error> {
        ensure(
            record.encoded_len() <= MAX_RECORD_BYTES,
            Error::AUTH_RECORD_TOO_LARGE,
        )?;
        self.save(table, name.as_bytes(), record)
    }

    /// Rejects a change that would lock the administrator out.
    fn keep_root(&self, affects_root: bool) -> Result<(), Error> {
        ensure(
            !(self.state.auth_enabled && affects_root),
            Error::INVALID_AUTH_CHANGE,
        )
    }

    fn change_auth(&mut self, request: &Request) -> Result<(), Error> {
        match request {
            Request::AuthEnable(_) => {
                ensure(
                    self.user(ROOT)?
                        .ok_or(Error::NO_ROOT_USER)?
                        .roles
                        .iter()
                        .any(|role| role == ROOT),
                    Error::NO_ROOT_ROLE,
                )?;
                self.state.auth_enabled = true;
                return Ok(());
            }
            Request::AuthDisable(_) if !self.state.auth_enabled => return Ok(()),
            Request::AuthDisable(_) => self.state.auth_enabled = false,
            Request::UserAdd(user) => {
                ensure(!user.name.is_empty(), Error::USER_EMPTY)?;
                ensure(self.user(&user.name)?.is_none(), Error::USER_EXISTS)?;
                self.save_limited(USER, &user.name, user)?;
            }
            Request::UserDelete(pb::NameRequest { name }) => {
                self.keep_root(name == ROOT)?;
                self.existing_user(name)?;
                self.erase(USER, name.as_bytes())?;
            }
            Request::UserChangePassword(new) => {
                let pb::User { roles, options, .. } = self.existing_user(&new.name)?;
                self.save_limited(
                    USER,
                    &new.name,
                    &pb::User {
                        roles,
                        options,
                        ..new.clone()
                    },
                )?;
            }
            Request::UserGrantRole(pb::UserGrantRoleRequest { user, role }) => {
                let mut user = self.existing_user(user)?;
                if role != ROOT {
                    self.existing_role(role)?;
                }
                let Err(position) = user.roles.binary_search(role) else {
                    return Ok(());
                };
                user.roles.insert(position, role.clone());
                self.save_limited(USER, &user.name, &user)?;
            }
            Request::UserRevokeRole(pb::UserRevokeRoleRequest { name, role }) => {
                self.keep_root(name == ROOT && role == ROOT)?;
                self.revoke_role(self.existing_user(name)?, role)?;
            }
            other => self.change_role(other)?,
        }
        self.state.auth_revision += 1;
        Ok(())
    }

    fn revoke_role(&mut self, mut user: pb::User, role: &str) -> Result<(), Error> {
        user.roles.remove(
            user.roles
                .iter()
                .position(|granted| granted == role)
                .ok_or(Error::ROLE_NOT_GRANTED)?,
        );
        self.save_limited(USER, &user.name, &user)
    }

    fn change_role(&mut self, request: &Request) -> Result<(), Error> {
        let role = match request {
            Request::RoleAdd(pb::NameRequest { name }) => {
                ensure(!name.is_empty(), Error::ROLE_EMPTY)?;
                ensure(self.role(name)?.is_none(), Error::ROLE_EXISTS)?;
                pb::Role {
                    name: name.clone(),
                    permissions: Vec::new(),
                }
            }
            Request::RoleDelete(pb::RoleRequest { role }) => {
                self.keep_root(role == ROOT)?;
                self.existing_role(role)?;
                self.all_users()?
                    .into_iter()
                    .filter(|user| user.roles.contains(role))
                    .try_for_each(|user| self.revoke_role(user, role))?;
                return self.erase(ROLE, role.as_bytes());
            }
            Request::RoleGrantPermission(grant) => {
                let new = grant.perm.clone().ok_or(Error::NO_PERMISSION_GIVEN)?;
                let (start, end) = interval(&new.key, &new.range_end);
                ensure(
                    !new.key.is_empty() && start < end,
                    Error::INVALID_AUTH_CHANGE,
                )?;
                let mut role = self.existing_role(&grant.name)?;
                role.permissions
                    .retain(|granted| granted.key != new.key || granted.range_end != new.range_end);
                role.permissions.insert(
                    role.permissions
                        .partition_point(|granted| granted.key <= new.key),
                    new,
                );
                role
            }
            Request::RoleRevokePermission(revoke) => {
                let mut role = self.existing_role(&revoke.role)?;
                let position = role.permissions.iter().position(|granted| {
                    granted.key == revoke.key && granted.range_end == revoke.range_end
                });
                role.permissions
                    .remove(position.ok_or(Error::PERMISSION_NOT_GRANTED)?);
                role
            }
            _ => return Err(Error::MALFORMED),
        };
        self.save_limited(ROLE, &role.name, &role)
    }
}
