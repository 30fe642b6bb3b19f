//! Names an [`Entry`] by its offset in the executable.
//!
//! An offset from another process is trusted only after four checks: it lies in a readable segment
//! of the executable, it is aligned, the record there starts with the magic bytes, and the record's
//! function pointer points into executable code.
#![expect(unsafe_code, reason = "reads the program's own records; see each block")]

use std::mem::offset_of;

use allhands_common::function::FunctionName;

use super::{Entry, MAGIC};
use crate::elf_image::{ElfImage, SegmentPermission};
use crate::error::NotInExecutable;

pub(super) fn name_of(entry: &'static Entry) -> Result<FunctionName, NotInExecutable> {
    let refused = || NotInExecutable { function: entry.type_name() };
    let program = ElfImage::current().ok_or_else(refused)?;
    let offset = (&raw const *entry).addr().wrapping_sub(program.header_address) as u64;
    if !program.contains(offset, size_of::<Entry>(), SegmentPermission::Read) {
        return Err(refused());
    }
    Ok(FunctionName { module: 0, offset })
}

pub(super) fn find(name: FunctionName) -> Option<&'static Entry> {
    let program = ElfImage::current().filter(|_| name.module == 0)?;
    if !program.contains(name.offset, size_of::<Entry>(), SegmentPermission::Read) {
        return None;
    }
    let address = program.header_address + usize::try_from(name.offset).ok()?;
    if !address.is_multiple_of(align_of::<Entry>()) {
        return None;
    }
    let record = std::ptr::with_exposed_provenance::<Entry>(address);
    // SAFETY: `address` is aligned, and a whole entry at it lies in a readable segment of the
    // program, which is mapped for as long as the process lives.
    let magic = unsafe { record.cast::<[u8; 16]>().read_volatile() };
    let call = std::ptr::with_exposed_provenance::<usize>(address + offset_of!(Entry, trampoline));
    // SAFETY: this field lies inside the same aligned, readable record. It is read as an
    // integer, because it is not yet known to be a function pointer.
    let call = unsafe { call.read_volatile() };
    let code = call.wrapping_sub(program.header_address) as u64;
    if magic != MAGIC || !program.contains(code, 1, SegmentPermission::Execute) {
        return None;
    }
    // SAFETY: the record is aligned, lies in this program, and has the magic bytes followed by
    // a pointer into code. Only a static `Entry` has this content, and static entries are never
    // written.
    Some(unsafe { &*record })
}

impl Entry {
    /// The entry at this address of the executable, if there is one.
    pub(crate) fn at_address(address: usize) -> Option<&'static Self> {
        let offset = address.checked_sub(ElfImage::current()?.header_address)? as u64;
        find(FunctionName { module: 0, offset })
    }
}
