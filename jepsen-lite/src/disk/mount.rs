//! Mounts a FUSE file system that only one child process can see.
//!
//! The child starts in its own namespaces, mounts, and passes the `/dev/fuse` descriptor to its parent over
//! its standard input. The child must open the device, because the kernel accepts it only from the mounting
//! user namespace. The util-linux programs make the system calls, because `unshare` has no safe Rust
//! interface.

use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{fd::AsFd, unix::net::UnixStream},
    path::Path,
    process::Command,
};

use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    },
    process::{getegid, geteuid},
};

/// Returns a command that runs `program` as root in a new mount namespace, without forking.
pub fn in_namespace(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    if !geteuid().is_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(["--mount", "--propagation", "private"]).arg(program);
    command
}

/// Mounts FUSE over `directory` and sends the device to the parent, which serves the requests. Runs in the
/// child.
pub fn mount_and_send(directory: &Path) -> io::Result<()> {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    let device = device.map_err(|error| io::Error::other(format!("/dev/fuse: {error}")))?;
    let status = Command::new("mount")
        .args(["--internal-only", "--no-mtab", "--no-canonicalize", "--types", "fuse", "--options"])
        .arg(format!("fd=0,rootmode=40000,user_id=0,group_id={}", getegid().as_raw()))
        .arg("jepsen-lite")
        .arg(directory)
        .stdin(device.try_clone()?)
        .status()
        .map_err(|error| io::Error::other(format!("mount: {error}")))?;
    if !status.success() {
        return Err(io::Error::other(format!("mount: {status}")));
    }
    let devices = [device.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&devices));
    sendmsg(io::stdin(), &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Receives the FUSE device from the child. Returns `None` if the child exited without sending it.
pub fn receive(socket: &UnixStream) -> io::Result<Option<File>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut devices) => devices.next().map(File::from),
        _ => None,
    }))
}

pub fn fuse_unavailable_error(reason: &str) -> io::Error {
    io::Error::other(format!(
        "this machine cannot simulate power cuts or slow disks, which need /dev/fuse, the programs unshare and mount, and root or user namespaces: {reason}"
    ))
}
