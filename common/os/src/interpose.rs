//! Redirects the calls that loaded code makes to functions of the C library.
//!
//! An *object* (the executable or a shared library) calls an external function through a slot in
//! its global offset table. The loader puts the function's address in the slot, and [`redirect`]
//! overwrites that address, as memory profilers do for `malloc`.

#![expect(unsafe_code, reason = "only the loader's tables say where the slots are")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::ptr::{with_exposed_provenance, with_exposed_provenance_mut};
use std::sync::atomic::{AtomicUsize, Ordering};

use libc::{Elf64_Phdr, Elf64_Sym, PT_DYNAMIC, PT_GNU_RELRO, PT_LOAD, dl_phdr_info};
use rustix::mm::{MprotectFlags, mprotect};

const DT_PLTRELSZ: usize = 2;
const DT_STRTAB: usize = 5;
const DT_SYMTAB: usize = 6;
const DT_RELA: usize = 7;
const DT_RELASZ: usize = 8;
const DT_JMPREL: usize = 23;

/// The kinds of relocations that fill a slot: `GLOB_DAT` and `JUMP_SLOT`.
const SLOT_RELOCATIONS: [u32; 2] =
    if cfg!(target_arch = "aarch64") { [1025, 1026] } else { [6, 7] };

/// A function of the C library, and the one to call in its place.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Replacement {
    pub(crate) name: &'static CStr,
    pub(crate) address: usize,
    /// Receives the address of the replaced function, before any call is redirected.
    pub(crate) original: &'static AtomicUsize,
    /// Whether to redirect the calls of the object that contains allhands itself.
    pub(crate) is_for_own_object: bool,
    pub(crate) is_for_other_objects: bool,
}

/// Which objects are redirected already.
#[derive(Debug, Default)]
pub(crate) struct RedirectState {
    /// How many objects the loader had added and removed at the last redirection.
    load_and_unload_counts: Option<(u64, u64)>,
    patched_base_addresses: Vec<usize>,
    /// How many slots of global offset tables have been overwritten.
    pub(crate) patched_slot_count: usize,
}

impl RedirectState {
    /// Has the next redirection visit every object, since there are new replacements.
    pub(crate) fn revisit_all(&mut self) {
        self.load_and_unload_counts = None;
        self.patched_base_addresses.clear();
    }
}

#[repr(C)]
struct Relocation {
    offset: usize,
    kind: u32,
    symbol: u32,
    addend: usize,
}

struct LoadedObject<'a> {
    base: usize,
    headers: &'a [Elf64_Phdr],
}

/// Redirects the objects that `state` does not list yet. This is cheap if there are none.
///
/// # Safety
/// Each replacement must accept the same arguments and have the same effect as the function that it
/// replaces.
pub(crate) unsafe fn redirect(replacements: &[Replacement], state: &mut RedirectState) {
    for Replacement { name, original, .. } in
        replacements.iter().filter(|_| state.load_and_unload_counts.is_none())
    {
        // SAFETY: the name ends with a zero byte.
        let address = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
        original.store(address.expose_provenance(), Ordering::Release);
        // SAFETY: `dlerror` has no preconditions. The call clears the error that `dlsym` leaves for
        // a missing symbol.
        unsafe { libc::dlerror() };
    }
    while let Some(changes) =
        load_and_unload_counts().filter(|changes| Some(*changes) != state.load_and_unload_counts)
    {
        // The loader lists an object before filling the object's slots. `dladdr` takes the loader's
        // lock, and so waits for any `dlopen` on another thread.
        // SAFETY: the `Dl_info` pointer is valid for writing.
        unsafe { libc::dladdr(std::ptr::null(), MaybeUninit::uninit().as_mut_ptr()) };
        // A new object may have the address of a removed one.
        state.patched_base_addresses.retain(|_| {
            state.load_and_unload_counts.is_some_and(|(_, removed)| removed == changes.1)
        });
        for_each_object(|info| {
            let base = info.dlpi_addr as usize;
            let count = info.dlpi_phnum.into();
            let is_settled = (info.dlpi_adds, info.dlpi_subs) == changes;
            if is_settled && !state.patched_base_addresses.contains(&base) {
                // SAFETY: the loader provides `count` headers, and keeps the object loaded during
                // this callback.
                let headers = unsafe { std::slice::from_raw_parts(info.dlpi_phdr, count) };
                state.patched_slot_count +=
                    LoadedObject { base, headers }.redirect(replacements).unwrap_or(0);
                state.patched_base_addresses.push(base);
            }
            is_settled
        });
        state.load_and_unload_counts = Some(changes);
    }
}

fn load_and_unload_counts() -> Option<(u64, u64)> {
    let mut changes = None;
    for_each_object(|info| {
        changes = Some((info.dlpi_adds, info.dlpi_subs));
        false
    });
    changes
}

/// Calls `visit` for each loaded object, until `visit` returns `false`. No object is loaded or
/// unloaded meanwhile.
pub(crate) fn for_each_object<Visit: FnMut(&dl_phdr_info) -> bool>(mut visit: Visit) {
    unsafe extern "C" fn trampoline<Visit: FnMut(&dl_phdr_info) -> bool>(
        info: *mut dl_phdr_info,
        _: usize,
        visit: *mut c_void,
    ) -> c_int {
        // SAFETY: the loader passes a valid record.
        let info = unsafe { &*info };
        // SAFETY: the pointer is to the closure that is passed below, and nothing else uses that
        // closure meanwhile.
        let visit = unsafe { &mut *visit.cast::<Visit>() };
        (!visit(info)).into()
    }
    // SAFETY: `trampoline` casts its last argument back to the closure's type.
    unsafe { libc::dl_iterate_phdr(Some(trampoline::<Visit>), (&raw mut visit).cast()) };
}

impl LoadedObject<'_> {
    fn segments(&self, kind: u32) -> impl Iterator<Item = Range<usize>> {
        self.headers.iter().filter(move |header| header.p_type == kind).map(|header| {
            let start = self.base.wrapping_add(header.p_vaddr as usize);
            start..start + header.p_memsz as usize
        })
    }

    fn contains(&self, address: usize) -> bool {
        self.segments(PT_LOAD).any(|segment| segment.contains(&address))
    }

    /// The value of an entry of the dynamic section.
    fn dynamic_value(&self, tag: usize) -> Option<usize> {
        let section = self.segments(PT_DYNAMIC).next()?;
        // SAFETY: the section consists of pairs of words.
        let entries: &[[usize; 2]] = unsafe { slice_at(section.start, section.len()) };
        let mut entries = entries.iter().take_while(|[tag, _]| *tag != 0);
        entries.find_map(|[its, value]| (*its == tag).then_some(*value))
    }

    /// The address in an entry of the dynamic section. glibc has already added the object's base
    /// address, unless the section is read-only, so both forms are tried.
    fn dynamic_address(&self, tag: usize) -> Option<usize> {
        let value = self.dynamic_value(tag)?;
        [value, self.base.wrapping_add(value)].into_iter().find(|address| self.contains(*address))
    }

    /// Redirects this object's calls, and returns the number of patched slots.
    fn redirect(&self, replacements: &[Replacement]) -> Option<usize> {
        let symbols = with_exposed_provenance::<Elf64_Sym>(self.dynamic_address(DT_SYMTAB)?);
        let names = with_exposed_provenance::<c_char>(self.dynamic_address(DT_STRTAB)?);
        let tables = [(DT_RELA, DT_RELASZ), (DT_JMPREL, DT_PLTRELSZ)].map(|(start, bytes)| {
            let (start, bytes) = self.dynamic_address(start).zip(self.dynamic_value(bytes))?;
            // SAFETY: the table is valid, since the loader has already processed it.
            Some(unsafe { slice_at::<Relocation>(start, bytes) })
        });
        let redirect = |relocation: &&Relocation| {
            // SAFETY: the symbol index is valid, since the loader has already used it.
            let symbol = unsafe { &*symbols.wrapping_add(relocation.symbol as usize) };
            if symbol.st_shndx != 0 {
                // The object defines this symbol itself.
                return false;
            }
            // SAFETY: the loader has also used the symbol's name, which ends with a zero byte.
            let name = unsafe { CStr::from_ptr(names.wrapping_add(symbol.st_name as usize)) };
            let replacement = replacements.iter().find(|replacement| replacement.name == name);
            replacement
                .is_some_and(|it| self.patch_slot(self.base.wrapping_add(relocation.offset), it))
        };
        let relocations = tables.into_iter().flatten().flatten();
        Some(relocations.filter(|it| SLOT_RELOCATIONS.contains(&it.kind)).filter(redirect).count())
    }

    fn patch_slot(&self, slot: usize, replacement: &Replacement) -> bool {
        let original = replacement.original.load(Ordering::Relaxed);
        // SAFETY: a slot is an aligned word, which the loader and other threads access only as a
        // whole.
        let value = unsafe { AtomicUsize::from_ptr(with_exposed_provenance_mut(slot)) };
        // With lazy binding, a slot points to the object's own stub until the first call.
        let is_bound = |address| address == original || self.contains(address);
        let is_wanted = match self.contains(replacement.address) {
            true => replacement.is_for_own_object,
            false => replacement.is_for_other_objects,
        };
        // In an executable that is not relocatable, the "original" may be a jump through this very
        // slot.
        if original == 0
            || self.contains(original)
            || !is_bound(value.load(Ordering::Relaxed))
            || !is_wanted
        {
            return false;
        }
        let bytes = rustix::param::page_size();
        let page = |address: usize| address / bytes * bytes;
        // The loader has made these pages read-only.
        let mut sealed = self.segments(PT_GNU_RELRO).map(|it| page(it.start)..page(it.end));
        let is_sealed = sealed.any(|pages| pages.contains(&slot));
        // SAFETY: the page stays readable, and contains no code.
        let protect =
            |how| unsafe { mprotect(with_exposed_provenance_mut(page(slot)), bytes, how) };
        if is_sealed && protect(MprotectFlags::READ | MprotectFlags::WRITE).is_err() {
            return false;
        }
        value.store(replacement.address, Ordering::Release);
        if is_sealed {
            _ = protect(MprotectFlags::READ);
        }
        true
    }
}

/// # Safety
/// `start` must point to an array of `T` that stays valid for `'a`.
const unsafe fn slice_at<'a, T>(start: usize, bytes: usize) -> &'a [T] {
    // SAFETY: the caller guarantees that the array is valid.
    unsafe { std::slice::from_raw_parts(with_exposed_provenance(start), bytes / size_of::<T>()) }
}
