//! Stub for the `rust-criu` crate. The stub lets libcontainer compile without checkpoint support.
//!
//! libcontainer can checkpoint a container with CRIU, but the node agent never requests a checkpoint. The original
//! crate talks to CRIU in protobuf and pulls in a protobuf compiler. In this stub, [`Criu::new`] always fails, so
//! libcontainer's `checkpoint` fails before it touches the container. No other method can be called, because [`Criu`]
//! is an enum without variants.

#![forbid(unsafe_code)]

use std::os::fd::RawFd;

/// The error for any attempt to checkpoint.
#[derive(Clone, Copy, Debug)]
pub struct CriuError;

impl std::fmt::Display for CriuError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("this binary was built without container checkpoint support")
    }
}

impl std::error::Error for CriuError {}

/// CRIU's mode for handling cgroups. The stub ignores it, and defines it only so that libcontainer compiles.
#[derive(Clone, Copy, Debug)]
pub enum CgMode {
    DEFAULT,
}

/// Stands in for a connection to CRIU. The enum has no variants, so no value of this type can exist.
pub enum Criu {}

/// Defines the checkpoint option setters that libcontainer calls.
macro_rules! options {
    ($($name:ident($($of:ty),*);)*) => {
        impl Criu {
            $(pub fn $name(&mut self, $(_: $of),*) {
                match *self {}
            })*
        }
    };
}

options! {
    add_external(String);
    cgroups_mode(CgMode);
    set_empty_net_ns(bool);
    set_ext_unix_sk(bool);
    set_external_mount(String, String);
    set_file_locks(bool);
    set_images_dir_fd(RawFd);
    set_leave_running(bool);
    set_link_remap(bool);
    set_log_file(String);
    set_log_level(i32);
    set_manage_cgroups(bool);
    set_orphan_pts_master(bool);
    set_page_server(String, i32);
    set_pid(i32);
    set_root(String);
    set_shell_job(bool);
    set_tcp_established(bool);
    set_tcp_skip_in_flight(bool);
    set_work_dir_fd(RawFd);
}

impl Criu {
    pub fn new() -> Result<Criu, CriuError> {
        Err(CriuError)
    }

    pub fn get_criu_version(&mut self) -> Result<u32, CriuError> {
        match *self {}
    }

    pub fn dump(&mut self) -> Result<(), CriuError> {
        match *self {}
    }
}

/// Returns CRIU's key for an external namespace.
pub fn criu_ns_to_key(name: &str) -> String {
    name.to_owned()
}
