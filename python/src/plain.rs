//! The *plain* encoding, for small values of Python's built-in types, which needs no pickle. If a
//! call's arguments and result are plain, none of this package's Python code runs for it, in the
//! program or in the executor.
//!
//! A value is a tag and its content. Lengths are `u32`, and all numbers are little-endian.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{
    PyBool, PyBytes, PyDict, PyFloat, PyFrozenSet, PyInt, PyList, PyString, PyTuple,
};

/// The lowest tag of a plain value. An outcome whose first byte is lower is a pickle or an
/// exception.
pub(crate) const FIRST_TAG: u8 = NONE;

const NONE: u8 = 2;
const TRUE: u8 = 3;
const FALSE: u8 = 4;
const INT: u8 = 5;
const FLOAT: u8 = 6;
const STR: u8 = 7;
const BYTES: u8 = 8;
const TUPLE: u8 = 9;
const LIST: u8 = 10;
const DICT: u8 = 11;

/// The size limit of a plain value. A larger value is pickled, so that calls can share parts of it.
const BYTES_MAX: usize = 4 << 10;

/// The limit on the number of lists and dicts in one value, and on its nesting depth.
const CONTAINERS_MAX: usize = 32;

/// Encodes Python values in the plain encoding, and gives up at the first value that does not fit
/// it.
pub(crate) struct Writer<'a, 'py> {
    out: &'a mut Vec<u8>,
    /// The ids of objects that must keep their identity, and so cannot be written as plain values.
    shared_objects: Option<&'a Bound<'py, PyFrozenSet>>,
    /// The ids of the lists and dicts written so far. A value that contains the same container
    /// twice must be pickled, because only a pickle preserves identity.
    seen_containers: Vec<usize>,
}

impl<'a, 'py> Writer<'a, 'py> {
    pub(crate) const fn new(
        out: &'a mut Vec<u8>,
        shared_objects: Option<&'a Bound<'py, PyFrozenSet>>,
    ) -> Self {
        Self { out, shared_objects, seen_containers: Vec::new() }
    }

    /// Writes arguments: their count, each of them, and then the pairs of `kwargs`.
    #[inline]
    pub(crate) fn write_call(
        &mut self,
        args: &Bound<'py, PyTuple>,
        kwargs: &Bound<'py, PyDict>,
    ) -> Option<()> {
        self.out.push(u8::try_from(args.len()).ok()?);
        args.iter_borrowed().try_for_each(|arg| self.write_value(&arg, 0))?;
        if kwargs.is_empty() { Some(()) } else { self.write_pairs(kwargs, 0) }
    }

    /// Returns `None` if the value is not plain. A part of it may have been written by then.
    #[inline]
    pub(crate) fn write_value(&mut self, value: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        if value.is_exact_instance_of::<PyInt>() {
            self.write_tagged(INT, &value.extract::<i64>().ok()?.to_le_bytes())
        } else if let Ok(float) = value.cast_exact::<PyFloat>() {
            self.write_tagged(FLOAT, &float.value().to_le_bytes())
        } else if value.is_none() {
            self.write_tagged(NONE, &[])
        } else {
            self.write_non_numeric(value, depth)
        }
    }

    fn write_non_numeric(&mut self, value: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        if let Ok(truth) = value.cast_exact::<PyBool>() {
            self.write_tagged(if truth.is_true() { TRUE } else { FALSE }, &[])
        } else if let Ok(text) = value.cast_exact::<PyString>() {
            // Check the length first, because `to_str` makes a large string keep a UTF-8 copy of
            // itself.
            let text = (value.len().ok()? <= BYTES_MAX).then(|| text.to_str().ok())??;
            self.write_string(STR, text.as_bytes())
        } else if let Ok(bytes) = value.cast_exact::<PyBytes>() {
            let bytes = bytes.as_bytes();
            if bytes.len() > BYTES_MAX || may_name_the_script(bytes) {
                return None;
            }
            self.write_string(BYTES, bytes)
        } else if let Ok(tuple) = value.cast_exact::<PyTuple>() {
            self.write_header(TUPLE, tuple.len(), depth)?;
            tuple.iter_borrowed().try_for_each(|item| self.write_value(&item, depth + 1))
        } else if let Ok(list) = value.cast_exact::<PyList>() {
            self.mark_seen(value)?;
            self.write_header(LIST, list.len(), depth)?;
            list.iter().try_for_each(|item| self.write_value(&item, depth + 1))
        } else {
            let dict = value.cast_exact::<PyDict>().ok()?;
            self.mark_seen(value)?;
            self.write_header(DICT, dict.len(), depth)?;
            self.write_pairs(dict, depth + 1)
        }
    }

    fn write_pairs(&mut self, dict: &Bound<'py, PyDict>, depth: usize) -> Option<()> {
        dict.iter().try_for_each(|(key, value)| {
            self.write_value(&key, depth)?;
            self.write_value(&value, depth)
        })
    }

    fn mark_seen(&mut self, container: &Bound<'py, PyAny>) -> Option<()> {
        let id = container.as_ptr().addr();
        let is_held = self.shared_objects.is_some_and(|held| held.contains(id).unwrap_or(true));
        let is_new = !is_held
            && self.seen_containers.len() < CONTAINERS_MAX
            && !self.seen_containers.contains(&id);
        is_new.then(|| self.seen_containers.push(id))
    }

    fn write_header(&mut self, tag: u8, length: usize, depth: usize) -> Option<()> {
        let fits = length <= BYTES_MAX && depth < CONTAINERS_MAX;
        fits.then(|| self.write_tagged(tag, &(length as u32).to_le_bytes()))?
    }

    fn write_string(&mut self, tag: u8, bytes: &[u8]) -> Option<()> {
        self.write_header(tag, bytes.len(), 0)?;
        self.out.extend_from_slice(bytes);
        Some(())
    }

    #[inline]
    fn write_tagged(&mut self, tag: u8, content: &[u8]) -> Option<()> {
        self.out.push(tag);
        self.out.extend_from_slice(content);
        (self.out.len() <= BYTES_MAX).then_some(())
    }
}

/// Whether `bytes` may be a pickle that needs the script's globals, which
/// `_serialize/_nested_pickles.py` has to see.
fn may_name_the_script(bytes: &[u8]) -> bool {
    bytes.ends_with(b".") && bytes.windows(8).any(|word| word == b"__main__")
}

/// Encodes the arguments of a single call. Also returns the ids of their lists and dicts.
#[pyfunction]
pub(crate) fn encode_plain<'py>(
    args: &Bound<'py, PyTuple>,
    kwargs: &Bound<'py, PyDict>,
) -> Option<(Vec<u8>, Vec<usize>)> {
    let mut out = Vec::with_capacity(128);
    let mut writer = Writer::new(&mut out, None);
    writer.write_call(args, kwargs)?;
    let containers = writer.seen_containers;
    Some((out, containers))
}

#[pyfunction]
pub(crate) fn is_plain(value: &Bound<'_, PyAny>) -> bool {
    Writer::new(&mut Vec::with_capacity(128), None).write_value(value, 0).is_some()
}

/// A call's positional arguments, and its keyword arguments if there are any.
pub(crate) type Arguments<'py> = (Bound<'py, PyTuple>, Option<Bound<'py, PyDict>>);

/// Reads what [`Writer::write_call`] has written.
#[inline]
pub(crate) fn read_call<'py>(py: Python<'py>, mut bytes: &[u8]) -> PyResult<Arguments<'py>> {
    let args = match take(&mut bytes)? {
        [1] => PyTuple::new(py, [read(py, &mut bytes)?])?,
        [count] => PyTuple::new(py, read_items(py, &mut bytes, count.into())?)?,
    };
    let kwargs = (!bytes.is_empty()).then(|| PyDict::new(py));
    while let Some(kwargs) = kwargs.as_ref().filter(|_| !bytes.is_empty()) {
        kwargs.set_item(read(py, &mut bytes)?, read(py, &mut bytes)?)?;
    }
    Ok((args, kwargs))
}

/// Reads one value from the start of `bytes`.
pub(crate) fn read<'py>(py: Python<'py>, bytes: &mut &[u8]) -> PyResult<Bound<'py, PyAny>> {
    let [tag] = take(bytes)?;
    let length = match tag {
        STR..=DICT => u32::from_le_bytes(take(bytes)?) as usize,
        _ => 0,
    };
    let mut string = || bytes.split_off(..length).ok_or_else(invalid_encoding);
    Ok(match tag {
        NONE => py.None().into_bound(py),
        TRUE | FALSE => PyBool::new(py, tag == TRUE).to_owned().into_any(),
        STR => PyString::from_bytes(py, string()?)?.into_any(),
        BYTES => PyBytes::new(py, string()?).into_any(),
        INT => PyInt::new(py, i64::from_le_bytes(take(bytes)?)).into_any(),
        FLOAT => PyFloat::new(py, f64::from_le_bytes(take(bytes)?)).into_any(),
        TUPLE => PyTuple::new(py, read_items(py, bytes, length)?)?.into_any(),
        LIST => PyList::new(py, read_items(py, bytes, length)?)?.into_any(),
        DICT => {
            let dict = PyDict::new(py);
            (0..length).try_for_each(|_| dict.set_item(read(py, bytes)?, read(py, bytes)?))?;
            dict.into_any()
        }
        _ => return Err(invalid_encoding()),
    })
}

fn read_items<'py>(
    py: Python<'py>,
    bytes: &mut &[u8],
    count: usize,
) -> PyResult<Vec<Bound<'py, PyAny>>> {
    (0..count).map(|_| read(py, bytes)).collect()
}

#[inline]
pub(crate) fn take<const N: usize>(bytes: &mut &[u8]) -> PyResult<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk().ok_or_else(invalid_encoding)?;
    *bytes = rest;
    Ok(*first)
}

#[cold]
pub(crate) fn invalid_encoding() -> PyErr {
    PyValueError::new_err(
        "the encoding of a task's argument or result is invalid; this is a bug in allhands",
    )
}
