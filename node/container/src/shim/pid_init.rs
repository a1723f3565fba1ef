//! PID 1 of a pod's shared PID namespace. It reaps zombies until it is killed.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use nix::unistd::{ForkResult, setsid};

use crate::cgroup::Cgroup;
use crate::process::ProcessIdentity;
use crate::shim::fork::fork;
use crate::shim::{namespaces, reply, signals};

/// Creates the PID namespace and forks its init process. `users` is the user namespace that should own the PID
/// namespace, if any.
pub(crate) fn run(cgroup: &str, users: Option<&Path>, control: OwnedFd) -> i32 {
    let _ = setsid();
    let _ = std::env::set_current_dir("/");
    if let Err(e) = Cgroup::new(cgroup).join(std::process::id()) {
        eprintln!("{e}");
        return 1;
    }

    let entered = users
        .map(|users| File::open(users).and_then(|namespace| namespaces::enter_userns(&namespace)));
    if let Some(Err(e)) = entered {
        eprintln!("failed to enter the pod's user namespace: {e}");
        return 1;
    }

    if let Err(e) = unshare(CloneFlags::CLONE_NEWPID) {
        eprintln!("failed to create a PID namespace: {e}");
        return 1;
    }
    signals::reset();

    match fork() {
        Ok(ForkResult::Parent { child }) => {
            match ProcessIdentity::of(child.as_raw() as u32) {
                Some(identity) => reply(&control, &identity, &[]),
                None => return 1,
            }
            0
        }
        Ok(ForkResult::Child) => {
            drop(control);
            let _ = setsid();
            reap_forever()
        }
        Err(e) => {
            eprintln!("failed to fork: {e}");
            1
        }
    }
}

fn reap_forever() -> i32 {
    let Ok(children) = signals::install_handlers() else {
        return 1;
    };
    let mut poll = [nix::poll::PollFd::new(
        std::os::fd::AsFd::as_fd(&children),
        nix::poll::PollFlags::POLLIN,
    )];
    loop {
        let _ = nix::poll::poll(&mut poll, nix::poll::PollTimeout::NONE);
        signals::drain(&children);
        signals::reap(-1);
    }
}
