//! The encoding of the outcome of one call in a `Parallel` run. The first byte distinguishes three
//! kinds:
//!
//! * a [plain](crate::plain) value;
//! * an exception, encoded like that of a single call;
//! * a pickle with its buffers. The buffers of a large result are mapped in place.
//!
//! ```text
//! PICKLED | count of pieces u64 | length of each u64 | handles | pickle | buffer | buffer ...
//! ```
//!
//! Each buffer begins at a multiple of [`ALIGNMENT`].

use allhands::interpreter::{self, CallStatus, MapValue};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::array::{Map, byte_array, bytes_of};
use crate::error::result_lost;
use crate::execution::{Handles, Outcome, Parcel, ParcelFromPython, Raised};
use crate::plain;

const PICKLED: u8 = 0;

/// The buffer alignment that NumPy and Arrow prefer.
const ALIGNMENT: usize = 64;

/// The runner's result for a call: a parcel, its buffers and, for an exception, its text and
/// whether the call may be retried.
pub(crate) type PickledOutcome<'py> =
    (ParcelFromPython<'py>, Vec<PyBuffer<u8>>, Option<(String, bool)>);

/// An outcome as the program reads it.
pub(crate) enum DecodedOutcome<'py> {
    Plain(Bound<'py, PyAny>),
    /// A tuple of whether the call has succeeded, its parcel, and the parcel's buffers.
    Pickled(Bound<'py, PyAny>),
}

pub(crate) fn write(ended: PickledOutcome<'_>, out: &mut Vec<u8>) -> PyResult<CallStatus> {
    let ((pickle, arrays, executions), buffers, raised) = ended;
    let refused = |message| Ok(CallStatus::BadResult { message });
    if let Some((text, retry)) = raised {
        let raised = Raised::record(text, retry, Parcel::new((pickle, arrays, executions))?);
        let written = interpreter::encode_result(&Outcome::Err(raised), out);
        return written.map_or_else(refused, |()| Ok(CallStatus::Failed));
    }
    let mut handles = Vec::new();
    if !arrays.is_empty() || !executions.is_empty() {
        let named = Handles::new(&arrays, &executions)?;
        if let Err(message) = interpreter::encode_result(&named, &mut handles) {
            return refused(message);
        }
    }
    let buffers = buffers.iter().map(bytes_of).collect::<PyResult<Vec<_>>>()?;
    let pieces = [&[&handles[..], pickle.as_bytes()], &buffers[..]].concat();
    let lengths = [pieces.len()].into_iter().chain(pieces.iter().map(|piece| piece.len()));
    let lengths = lengths.flat_map(|length| (length as u64).to_le_bytes());
    let head: Vec<u8> = [PICKLED].into_iter().chain(lengths).collect();
    let mut all = vec![&head[..]];
    let mut end = head.len();
    for (index, piece) in pieces.into_iter().enumerate() {
        let start = piece_offset(index, end);
        all.extend([&[0; ALIGNMENT][..start - end], piece]);
        end = start + piece.len();
    }
    Ok(pickle.py().detach(|| interpreter::store_pieces(&all, out)))
}

/// The offset of piece `index`, if the previous piece ends at `end`. Only the buffers are aligned.
const fn piece_offset(index: usize, end: usize) -> usize {
    if index < 2 { end } else { end.next_multiple_of(ALIGNMENT) }
}

#[inline]
pub(crate) fn read<'py>(
    py: Python<'py>,
    bytes: &[u8],
    map: MapValue<'_>,
) -> PyResult<DecodedOutcome<'py>> {
    match bytes.first() {
        Some(plain::FIRST_TAG..) => plain::read(py, &mut &*bytes).map(DecodedOutcome::Plain),
        Some(&PICKLED) => read_pickled(py, bytes, map).map(DecodedOutcome::Pickled),
        _ => {
            let Err(raised) = interpreter::decode::<Outcome>(bytes).map_err(result_lost)? else {
                return Err(plain::invalid_encoding());
            };
            let outcome = (false, raised.parcel.into_python(py), py.None());
            Ok(DecodedOutcome::Pickled(outcome.into_pyobject(py)?.into_any()))
        }
    }
}

fn read_pickled<'py>(
    py: Python<'py>,
    bytes: &[u8],
    map: MapValue<'_>,
) -> PyResult<Bound<'py, PyAny>> {
    let mut rest = &bytes[1..];
    let mut number = || plain::take(&mut rest).map(|bytes| u64::from_le_bytes(bytes) as usize);
    let lengths = (0..number()?).map(|_| number()).collect::<PyResult<Vec<_>>>()?;
    let mut end = bytes.len() - rest.len();
    let mut pieces = Vec::new();
    for (index, length) in lengths.into_iter().enumerate() {
        let start = piece_offset(index, end);
        end = start
            .checked_add(length)
            .filter(|end| *end <= bytes.len())
            .ok_or_else(plain::invalid_encoding)?;
        pieces.push(start..end);
    }
    let [handles, pickle, buffers @ ..] = &pieces[..] else {
        return Err(plain::invalid_encoding());
    };
    let (arrays, executions) = match &bytes[handles.clone()] {
        [] => Default::default(),
        handles => interpreter::decode::<Handles>(handles).map_err(result_lost)?.into_python(),
    };
    let buffers: Vec<Bound<'py, PyAny>> = match (!buffers.is_empty()).then(map).flatten() {
        Some(pages) => {
            let maps = Map::from_parts(pages, buffers);
            maps.map(|map| Ok(Bound::new(py, map)?.into_any())).collect::<PyResult<_>>()?
        }
        None => {
            buffers.iter().map(|at| byte_array(py, &bytes[at.clone()])).collect::<PyResult<_>>()?
        }
    };
    let parcel = (PyBytes::new(py, &bytes[pickle.clone()]), arrays, executions);
    Ok((true, parcel, buffers).into_pyobject(py)?.into_any())
}
