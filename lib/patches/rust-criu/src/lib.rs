//! No checkpoints: what libcontainer needs of `rust-criu` to be compiled without it.
//!
//! libcontainer can freeze a container to disk by way of CRIU, which nothing in a node's agent asks for. The original speaks
//! to that program in protobuf, and brings a compiler for it. Here [`Criu::new`] refuses, and so does libcontainer's
//! `checkpoint`, before it has touched the container. Everything behind that cannot be reached, which the compiler knows:
//! there is no value of [`Criu`].

#![forbid(unsafe_code)]

use std::os::fd::RawFd;

/// Why there is no checkpoint.
#[derive(Clone, Copy, Debug)]
pub struct CriuError;

impl std::fmt::Display for CriuError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("this binary was built without container checkpoint support")
    }
}

impl std::error::Error for CriuError {}

/// What to do with the control groups; nobody reads it.
#[derive(Clone, Copy, Debug)]
pub enum CgMode {
    DEFAULT,
}

/// A connection to CRIU, of which there is none.
pub enum Criu {}

/// Options of a checkpoint, by their names in libcontainer.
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
    set_pid(i32);
    set_root(String);
    set_shell_job(bool);
    set_tcp_established(bool);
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

/// CRIU's name for a namespace of outside.
pub fn criu_ns_to_key(name: &str) -> String {
    name.to_owned()
}
