//! The two `ioctl` calls of the harness: creating a TUN device, and shutting down a file system.
#![expect(unsafe_code, reason = "rustix cannot know what belongs to a number")]

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::ioctl::{Opcode, Setter, Updater, ioctl, opcode};

const TUNSETIFF: Opcode = opcode::write::<i32>(b'T', 202);
/// Raw IP packets, without a prefix.
const IFF_TUN_NO_PI: u16 = 0x1001;

/// `struct ifreq`.
#[repr(C)]
struct Request {
    name: [u8; 16],
    flags: u16,
    unused: [u8; 22],
}

const EXT4_IOC_SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
const WITHOUT_FLUSHING: u32 = 2;

/// Creates a TUN device. Packets sent through it are read from the file; packets written to the
/// file arrive on it.
pub(crate) fn network_device(name: &str) -> io::Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut request = Request { name: [0; 16], flags: IFF_TUN_NO_PI, unused: [0; 22] };
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: TUNSETIFF reads and writes a `struct ifreq`, which this is.
    let request = unsafe { Updater::<TUNSETIFF, _>::new(&mut request) };
    // SAFETY: the request is valid for `/dev/net/tun`.
    unsafe { ioctl(&file, request) }?;
    Ok(file)
}

/// Shuts down a file system as if its disk were gone: unsynced data is lost, and all further I/O
/// fails.
pub(crate) fn lose_disk(mounted: &Path) -> io::Result<()> {
    // SAFETY: EXT4_IOC_SHUTDOWN reads a number of 32 bits.
    let request = unsafe { Setter::<EXT4_IOC_SHUTDOWN, u32>::new(WITHOUT_FLUSHING) };
    // SAFETY: as above.
    unsafe { ioctl(File::open(mounted)?, request) }?;
    Ok(())
}
