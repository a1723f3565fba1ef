//! Compares unpacked layers with the results of GNU tar and umoci.

use super::*;

/// Creates `tree`. Each `$LEVEL` adds what the next tar format can store.
const GENERATE: &str = r#"mkdir tree; cd tree
for i in $(seq 40); do
  d=d$((RANDOM % 3))/e$((RANDOM % 3)); mkdir -p $d; head -c $((RANDOM % 5 * 256)) /dev/urandom > $d/f$i
  chown $RANDOM:$RANDOM $d $d/f$i; chmod $(printf %o $((RANDOM % 4096))) $d $d/f$i
  case $((RANDOM % 4)) in 0) ln $d/f$i hard$i;; 1) ln -s ../$d/f$i soft$i;; esac
done
touch $'new\nline' $'\xff'; long=$(printf %090d 0)
if [ $LEVEL -ge 1 ]; then mkdir $long; touch $long/$long; mkfifo fifo; mknod null c 1 3; fi
if [ $LEVEL -ge 2 ]; then
  touch $long$long$'\n'x big; ln -s $long$long far; chown 3000000:3000001 big; truncate -s 9M hole sparse
  for i in $(seq 60); do echo $i | dd of=sparse bs=64K seek=$i conv=notrunc status=none; done
fi
if [ $LEVEL -ge 3 ]; then python3 -c 'import os; os.setxattr("big", "user.a", b"\n\0 9 a=b\n")'; fi"#;

const NEW_IMAGE: &str = "umoci init --layout oci; umoci new --image oci:1";

fn shell(directory: &Path, script: &str) -> String {
    let output = Command::new("bash")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn describe(directory: &Path) -> (String, Option<Vec<u8>>) {
    let script = r"find . -mindepth 1 -printf '%p %y %m %U:%G %T@ %n %l\n' | sort; find . -type f -exec md5sum {} + | sort";
    (
        shell(directory, script),
        xattr::get(directory.join("big"), "user.a").ok().flatten(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn every_format_unpacks_like_gnu_tar_and_umoci() {
    let formats = [
        (0, "v7"),
        (1, "ustar"),
        (2, "oldgnu"),
        (2, "gnu"),
        (2, "gnu -S"),
        (3, "pax --xattrs --pax-option=comment=global"),
        (3, "pax --xattrs -S --sparse-version=0.0"),
        (3, "pax --xattrs -S --sparse-version=0.1"),
        (3, "pax --xattrs -S --sparse-version=1.0"),
    ];
    for (seed, (level, format)) in formats.into_iter().enumerate() {
        let Some(fixture) = Fixture::new("").await else {
            return;
        };
        let directory = fixture.scratch.path();
        shell(
            directory,
            &format!(
                "RANDOM={seed} LEVEL={level}; {GENERATE}; tar --format={format} -cf ../layer ."
            ),
        );
        shell(
            directory,
            &format!(
                "{NEW_IMAGE}; umoci raw add-layer --image oci:1 layer; tar -C oci -cf image ."
            ),
        );
        shell(
            directory,
            "mkdir gnu; tar --xattrs --numeric-owner -C gnu -xpf layer",
        );

        let images = fixture
            .store
            .import_archive(&directory.join("image"), Some("x"))
            .await
            .expect(format);
        let own = describe(&images[0].layers[0]);
        assert_eq!(own.1.is_some(), level == 3);
        assert_eq!(own, describe(&directory.join("gnu")), "{format}");

        // umoci rejects the old sparse format and global headers.
        if format != "gnu -S" && !format.contains("global") {
            shell(directory, "umoci raw unpack --image oci:1 umoci");
            assert_eq!(own, describe(&directory.join("umoci")), "{format}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unlisted_directories_keep_the_attributes_of_each_base() {
    let Some(fixture) = Fixture::new("").await else {
        return;
    };
    let directory = fixture.scratch.path();
    shell(
        directory,
        "mkdir -p var/tmp; ln -s var/tmp link; touch var/tmp/x; tar -cf top link link/x; chown 7 var",
    );
    for mode in [0o1777, 0o700] {
        shell(
            directory,
            &format!(
                "rm -rf oci; {NEW_IMAGE}; chmod {mode:o} var/tmp; tar --exclude=x -cf base var"
            ),
        );
        shell(
            directory,
            "for it in base top; do umoci raw add-layer --image oci:1 $it; done; tar -C oci -cf image .",
        );
        let images = fixture
            .store
            .import_archive(&directory.join("image"), Some("x"))
            .await
            .unwrap();
        let metadata = |path| find(&images[0], path).metadata().unwrap();
        assert_eq!(
            (metadata("var").uid(), metadata("var/tmp").mode() & 0o7777),
            (7, mode)
        );
        assert!(metadata("var/tmp/x").is_file());
    }
}
