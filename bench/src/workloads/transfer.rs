//! Sends one blob from one process to another, each with a store on disk. Measures the crates
//! `store` and `transfer` alone.
//!
//! The baselines send the same bytes from memory, as one stream:
//!
//! * `quinn`: over QUIC with the same settings. The receiver drops the bytes.
//! * `tcp_tls`: the same over TLS and TCP.
//! * `limit`: `quinn`, with each chunk hashed, compared, and written to a file.
//!
//! Over loopback, hashing and writing take a third of the time. For a network's packets, run it
//! after `ip link set lo up mtu 1500` in `unshare -n`. These gained at most 3 %: 16 chunks in
//! flight instead of 8, mapping instead of reading, AES-128 alone, and hashing in quarters.

use std::time::Duration;

use crate::Arguments;
use crate::measure::Line;
use crate::nodes::{Nodes, Raw};

const MIB: u64 = 256;

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let bytes = arguments.mib.unwrap_or(MIB) << 20;
    for rep in 0..arguments.repeats {
        let mut nodes = Nodes::new()?;
        let mut source = nodes.start()?;
        let mut sink = nodes.start()?;
        let print = |system: &str, took: Duration| {
            let mut line = Line::new(system, "transfer", bytes >> 20, rep, took);
            line.bytes_per_s = Some(bytes as f64 / took.as_secs_f64());
            line.print()
        };
        let streams = [("quinn", Raw::Quinn), ("limit", Raw::Kept), ("tcp_tls", Raw::Tls)];
        for (system, raw) in streams {
            let address = source.serve(raw, bytes)?;
            nodes.touch_memory(bytes)?;
            print(system, sink.take(raw, address, bytes)?)?;
        }
        // A small blob first: the baselines do not count the handshake either.
        let small = source.put(1, 0)?;
        let put = source.put(bytes, 0)?;
        sink.begin_fetch(small, None, &[source.holder()])?;
        sink.took()?;
        nodes.touch_memory(bytes)?;
        sink.begin_fetch(put, None, &[source.holder()])?;
        let took = sink.took()?;
        sink.verify(put, None)?;
        print("allhands", took)?;
    }
    Ok(())
}
