//! Size limits for `local-path` volumes, on XFS and ext4 file systems with project quotas.

use nix::errno::Errno;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Project IDs from here on belong to volumes. Lower ones are left to the administrator.
const FIRST_ID: u32 = 1 << 30;
const MAX_ID_ATTEMPTS: usize = 1000;
const PRJQUOTA: i32 = 2;
const FS_XFLAG_PROJINHERIT: u32 = 0x200;
const QUOTA_BLOCK_BYTES: u64 = 1024;

/// `struct fsxattr`.
#[derive(Default)]
#[repr(C)]
struct Attributes {
    flags: u32,
    extents: [u32; 2],
    project: u32,
    rest: [u32; 3],
}

fn attributes(directory: &File) -> nix::Result<Attributes> {
    let mut found = Attributes::default();
    // SAFETY: FS_IOC_FSGETXATTR writes one `fsxattr`.
    Errno::result(unsafe {
        libc::ioctl(
            directory.as_raw_fd(),
            libc::_IOR::<Attributes>(b'X'.into(), 31),
            &raw mut found,
        )
    })
    .map(|_| found)
}

fn quotactl(
    directory: &File,
    command: i32,
    project: u32,
    limit_bytes: u64,
) -> nix::Result<libc::dqblk> {
    // SAFETY: `dqblk` consists of integers, and both commands that are used here take a pointer to one.
    unsafe {
        let mut quota = libc::dqblk {
            dqb_bhardlimit: limit_bytes.div_ceil(QUOTA_BLOCK_BYTES),
            dqb_valid: libc::QIF_BLIMITS,
            ..std::mem::zeroed()
        };
        Errno::result(libc::syscall(
            libc::SYS_quotactl_fd,
            directory.as_raw_fd(),
            libc::QCMD(command, PRJQUOTA),
            project,
            &raw mut quota,
        ))
        .map(|_| quota)
    }
}

pub(super) fn is_limited(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| attributes(&file).is_ok_and(|attributes| attributes.project >= FIRST_ID))
}

/// Sets a directory's size limit, if its file system has project quotas. Only an empty directory can get its first limit,
/// because existing files would not be counted.
pub(super) fn limit(path: &Path, bytes: u64) -> io::Result<()> {
    let directory = File::open(path)?;
    let has_quotas = matches!(
        quotactl(&directory, libc::Q_GETQUOTA, 0, 0),
        Ok(_) | Err(Errno::ENOENT)
    );
    if !has_quotas {
        return Ok(());
    }

    let mut own = attributes(&directory)?;
    if own.project == 0 && path.read_dir()?.next().is_none() {
        // Starting from the inode number keeps concurrent allocations apart.
        let mut candidates =
            (FIRST_ID + directory.metadata()?.ino() as u32 % FIRST_ID..).take(MAX_ID_ATTEMPTS);
        let free = candidates.find(|id| {
            !quotactl(&directory, libc::Q_GETQUOTA, *id, 0)
                .is_ok_and(|quota| quota.dqb_curinodes > 0)
        });
        own.project = free.ok_or_else(|| io::Error::other("found no free project ID"))?;
        own.flags |= FS_XFLAG_PROJINHERIT;
        // SAFETY: FS_IOC_FSSETXATTR reads one `fsxattr`.
        Errno::result(unsafe {
            libc::ioctl(
                directory.as_raw_fd(),
                libc::_IOW::<Attributes>(b'X'.into(), 32),
                &raw const own,
            )
        })?;
    }

    if own.project >= FIRST_ID {
        quotactl(&directory, libc::Q_SETQUOTA, own.project, bytes)?;
    }
    Ok(())
}
