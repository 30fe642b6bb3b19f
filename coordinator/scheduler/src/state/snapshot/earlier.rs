//! Reads the snapshots of earlier releases. What a version lacks is empty.

use allhands_common::codec::{DecodeError, decode_snapshot};

use super::{LaterParts, State, VERSION_WITHOUT_COLLECTIONS, VERSION_WITHOUT_VALUES};

type Decoder = fn(&[u8]) -> Result<State, DecodeError>;

/// What reads a body of this version. No release has written 11 or 12.
pub(super) fn decoder(version: u8) -> Option<Decoder> {
    match version {
        10 => Some(of_first_release),
        VERSION_WITHOUT_VALUES => Some(decode_snapshot),
        14 => Some(without_lineage),
        15 => Some(without_drivers),
        16 => Some(without_saves),
        VERSION_WITHOUT_COLLECTIONS => Some(without_collections),
        _ => None,
    }
}

/// It lacks the leases, the three maps of `Trust`, the protocol, the clock and the summaries. Each
/// of them encodes as one zero byte if it is empty.
fn of_first_release(body: &[u8]) -> Result<State, DecodeError> {
    decode_snapshot(&[body, &[0; 7]].concat())
}

fn without_lineage(body: &[u8]) -> Result<State, DecodeError> {
    let (state, values) = decode_snapshot(body)?;
    Ok(State::with_parts(state, values, LaterParts::default()))
}

fn without_drivers(body: &[u8]) -> Result<State, DecodeError> {
    let (state, values, lineage, shared_segments, parked, rescued_blobs) = decode_snapshot(body)?;
    let parts =
        LaterParts { lineage, shared_segments, parked, rescued_blobs, ..LaterParts::default() };
    Ok(State::with_parts(state, values, parts))
}

/// It lacks one more map, which encodes as one zero byte if it is empty.
fn without_saves(body: &[u8]) -> Result<State, DecodeError> {
    without_collections(&[body, &[0]].concat())
}

/// It lacks three maps and a job's id, each of which is one zero byte.
fn without_collections(body: &[u8]) -> Result<State, DecodeError> {
    super::decode_current(&[body, &[0; 4]].concat())
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use allhands_common::blob::BlobRef;
    use allhands_common::codec::encode;
    use allhands_common::id::BlobId;

    use super::*;

    #[test]
    fn each_version_is_read_into_the_current_form() {
        for (version, protocol) in [(14, 18), (15, 19), (16, 20)] {
            let mut state = State::default();
            state.raise_protocol(protocol);

            let mut body = Vec::new();
            encode(&(&state, state.value_table.as_ref().unwrap()), &mut body).unwrap();
            if version >= 15 {
                state.rescued_blobs.insert(BlobRef { id: BlobId([7; 32]), bytes: 9 });
                let State { lineage, shared_segments, parked, rescued_blobs, .. } = &state;
                encode(&(lineage, shared_segments, parked, rescued_blobs), &mut body).unwrap();
            }
            if version >= 16 {
                encode(&state.drivers, &mut body).unwrap();
            }

            let snapshot = [&[version], &blake3::hash(&body).as_bytes()[..], &body].concat();
            assert_eq!(State::from_snapshot(&snapshot).unwrap(), state);
        }
    }
}
