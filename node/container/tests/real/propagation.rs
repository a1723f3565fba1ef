//! Tests of bidirectional mount propagation, which CSI drivers need.

use std::path::Path;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags};
use trireme_container::{LogSpec, MountSource, Propagation};

use crate::cases;
use crate::fixture::Fixture;
use crate::lifecycle::bind;

cases![bidirectional_mounts_propagate_both_ways];

async fn bidirectional_mounts_propagate_both_ways() {
    let fixture = Fixture::new().await;
    let shared = fixture.directory.join("shared");
    for name in ["theirs", "ours"] {
        std::fs::create_dir_all(shared.join(name)).expect("directory");
    }
    let mut spec = fixture.spec(
        "driver",
        "mount -t tmpfs theirs /shared/theirs && touch /shared/theirs/x; \
         until test -e /below/x; do usleep 20000; done; ls /shared/ours",
    );
    spec.privileged = true;
    let volume = shared.display().to_string();
    for (sub_path, destination) in [(None, "/shared"), (Some("ours".into()), "/below")] {
        let mut mount = bind(&volume, destination, false);
        mount.propagation = Propagation::Bidirectional;
        mount.source = MountSource::Bind {
            path: shared.clone(),
            sub_path,
        };
        spec.mounts.push(mount);
    }
    // Create a mount with private propagation, to check that it is rejected as the source of a `Bidirectional` mount.
    // The host's existing mounts may all be shared.
    let private = fixture.directory.join("private");
    std::fs::create_dir_all(&private).expect("directory");
    mount_tmpfs(&private);
    let none = None::<&str>;
    let flags = MsFlags::MS_PRIVATE;
    nix::mount::mount(none, &private, none, flags, none).expect("private");
    let mut rejected = spec.clone();
    rejected.id = "refused".to_string();
    rejected.log = LogSpec::at(fixture.log_path("refused"));
    rejected.mounts[1].source = MountSource::Bind {
        path: private.clone(),
        sub_path: None,
    };
    let result = fixture.runtime.create_and_start(&rejected).await;
    let message = result
        .expect_err("a private mount should be rejected")
        .to_string();
    assert!(message.contains("it is not a shared mount"), "{message}");

    trireme_container::share(&shared).expect("share");
    trireme_container::share(&shared).expect("share should be idempotent");
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    while !shared.join("theirs/x").exists() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    mount_tmpfs(&shared.join("ours"));
    std::fs::write(shared.join("ours/x"), "").expect("file");
    let exit = fixture.runtime.wait("driver").await.expect("wait");
    assert_eq!(exit.exit_code, 0, "{:?}", fixture.log("driver"));
    assert_eq!(fixture.log("driver"), ["stdout F x"]);
    // The mount that the container created remains on the host after the container has exited. This allows a CSI driver
    // to be replaced while pods use its volumes.
    assert!(shared.join("theirs/x").exists());
    let lazily = MntFlags::MNT_DETACH;
    for point in [shared.join("theirs"), shared.join("ours"), private] {
        nix::mount::umount2(&point, lazily).expect("unmount");
    }
    assert!(!shared.join("theirs/x").exists());
    trireme_container::unshare(&shared).expect("unshare");
    fixture.finish().await;
}

fn mount_tmpfs(at: &Path) {
    let kind = Some("tmpfs");
    let none = None::<&str>;
    let flags = MsFlags::empty();
    nix::mount::mount(kind, at, kind, flags, none).expect("mount");
}
