//! Tests that entries are found by their names, and that forged names are rejected.

use proptest::prelude::*;

use super::*;
use crate::elf_image::ElfImage;
use crate::function::Value;

fn twin_a(n: u64) -> u64 {
    n + 1
}

fn twin_b(n: u64) -> u64 {
    n + 1
}

fn entry<F>(f: F) -> &'static Entry
where
    F: Function<(u64,), Ret = u64> + NoCapture,
{
    of::<F, (u64,), Value, NotATask>(&f)
}

#[test]
fn function_id_resolves_back_to_the_same_function() {
    let closure = entry(|n: u64| n * 3);
    for there in [entry(twin_a), entry(twin_b), closure] {
        let name = there.name().unwrap();
        assert_eq!(name.module, 0);
        assert!(std::ptr::eq(Entry::resolve(name).unwrap(), there));
    }
}

#[test]
fn functions_with_identical_code_have_distinct_ids() {
    let a = entry(twin_a);
    let b = entry(twin_b);
    assert_ne!(a.name().unwrap(), b.name().unwrap());
    assert!(a.type_name().ends_with("twin_a") && b.type_name().ends_with("twin_b"));
    assert_ne!(a.type_id(), b.type_id());
    assert_eq!((a.arity(), a.result_type_name()), (1, "u64"));
}

#[test]
fn function_outside_the_executable_cannot_be_given_an_id() {
    let heap: &'static Entry = Box::leak(Box::new(Entry { ..*entry(twin_a) }));
    let error = heap.name().unwrap_err().to_string();
    assert!(error.contains("twin_a` is not in the executable"), "{error}");
}

#[test]
fn forged_function_ids_are_refused() {
    let honest = entry(twin_a).name().unwrap();
    let forge = |offset| FunctionName { module: 0, offset };
    let code =
        (entry(twin_a).trampoline as usize - ElfImage::current().unwrap().header_address) as u64;
    for name in [
        FunctionName { module: 1, ..honest },
        forge(0),
        forge(honest.offset + 1),
        forge(honest.offset + align_of::<Entry>() as u64),
        forge(honest.offset - align_of::<Entry>() as u64),
        forge(code & !0xf),
        forge(1 << 40),
        forge(u64::MAX),
        forge(u64::MAX - size_of::<Entry>() as u64 + 1),
    ] {
        let error = Entry::resolve(name).unwrap_err();
        assert_eq!(error, UnknownFunction { name });
        assert!(error.to_string().contains("does not contain the requested function"), "{error}");
    }
}

#[test]
fn function_lookup_rejects_a_forged_entry_even_if_its_magic_number_is_right() {
    // The forged entry is static data of the right length that begins with the magic number.
    #[repr(align(16))]
    struct Forged([u8; size_of::<Entry>()]);
    static FORGED: Forged = {
        let mut bytes = [0x41; size_of::<Entry>()];
        let mut at = 0;
        while at < MAGIC.len() {
            bytes[at] = MAGIC[at];
            at += 1;
        }
        Forged(bytes)
    };
    let offset = (FORGED.0.as_ptr().addr() - ElfImage::current().unwrap().header_address) as u64;
    Entry::resolve(FunctionName { module: 0, offset }).unwrap_err();
}

proptest! {
    #[test]
    fn function_lookup_at_an_arbitrary_offset_never_crashes(offset in 0u64..(64 << 20)) {
        let found = Entry::resolve(FunctionName { module: 0, offset });
        if let Ok(entry) = found {
            prop_assert_eq!(entry.name().unwrap().offset, offset);
        }
    }
}

#[test]
fn function_wrapper_takes_encoded_arguments_and_returns_an_encoded_result() {
    let entry = entry(twin_a);
    let mut out = vec![0xee];
    let status = entry.call()(Codec::Bincode, &[&41u64.to_le_bytes()], &mut out);
    assert_eq!(status, CallStatus::Done);
    assert_eq!(out[1..], 42u64.to_le_bytes(), "the result should be appended to the buffer");
}

#[test]
fn error_names_the_argument_that_cannot_be_decoded() {
    let entry = entry(twin_a);
    let run = |args: &[&[u8]]| entry.call()(Codec::Bincode, args, &mut Vec::new());
    let CallStatus::BadArgument { position: 0, message } = run(&[&[1, 2]]) else {
        panic!("a truncated argument should be rejected")
    };
    assert!(message.contains("cannot decode `u64`"), "{message}");
    let CallStatus::BadArgument { position: 0, message } = run(&[]) else {
        panic!("a missing argument should be rejected")
    };
    assert_eq!(message, "wrong number of arguments: expected 1, got 0");
}
