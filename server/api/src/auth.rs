//! Authentication (client certificates, service account and bootstrap tokens, OIDC), impersonation and
//! authorization (RBAC, the Node authorizer and webhooks).

pub(crate) mod authenticate;
pub(crate) mod authorize;
mod impersonate;
pub(crate) mod oidc;
pub(crate) mod token;
pub(crate) mod token_session;
