//! Mounts FUSE for one child process alone.
//!
//! The child starts in namespaces of its own, mounts, and passes `/dev/fuse` to its parent over its standard input: the kernel
//! takes the device only from the user namespace that mounts. util-linux makes the system calls, as `unshare` has no safe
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

/// A command that runs `program` as root of a mount namespace of its own, under the same process id.
pub fn in_namespace(program: &Path) -> Command {
    let mut command = Command::new("unshare");
    if !geteuid().is_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command.args(["--mount", "--propagation", "private"]).arg(program);
    command
}

/// In the child: mounts over `folder`, and leaves the serving to the parent.
pub fn mount_and_send(folder: &Path) -> io::Result<()> {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    let device = device.map_err(|error| io::Error::other(format!("/dev/fuse: {error}")))?;
    let status = Command::new("mount")
        .args(["--internal-only", "--no-mtab", "--no-canonicalize", "--types", "fuse", "--options"])
        .arg(format!("fd=0,rootmode=40000,user_id=0,group_id={}", getegid().as_raw()))
        .arg("jepsen-lite")
        .arg(folder)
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

/// In the parent: the device of the child's mount; none: the child ended without one.
pub fn receive(socket: &UnixStream) -> io::Result<Option<File>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut devices) => devices.next().map(File::from),
        _ => None,
    }))
}

pub fn unavailable(reason: &str) -> io::Error {
    io::Error::other(format!(
        "this machine cannot simulate power cuts or slow disks, which need /dev/fuse, the programs unshare and mount, and root or user namespaces: {reason}"
    ))
}
