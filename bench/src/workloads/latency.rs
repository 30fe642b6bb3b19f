//! The latency of one call at a time, with three baselines:
//!
//! * `uds`: a round trip between two processes.
//! * `relay`: the same through another thread, as for a caller that does not run the cluster's loop
//!   itself.
//! * `hops`, with several coordinators: the cluster's processes, connections and fsyncs, with
//!   nothing computed.
//!
//! The profile is flat. An embedded call takes 127,000 instructions of the session's thread, with
//! cold caches: 51,000 in the scheduler, 11,000 for segments, and 65,000 in the loops and sockets.
//! These gained nothing: mimalloc, jemalloc, one alarm in place of a timer for each turn, and
//! keeping idle cores from halting. Thin LTO gained 8 %, for 1.6 times the build.

use std::time::{Duration, Instant};

use allhands::prelude::*;

use super::{noop, warm};
use crate::Arguments;
use crate::cluster::Measured;
use crate::hops::bare_calls;
use crate::measure::{Line, bare_round_trips, relayed_round_trips};

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let tasks = arguments.tasks.unwrap_or(1_000);
    let measured = Measured::start(arguments)?;
    warm(&measured, arguments.workers)?;
    let parallel = Parallel::new().on(&measured.cluster);
    for rep in 0..arguments.repeats {
        let bare = bare_round_trips(tasks)?;
        let sum: Duration = bare.iter().sum();
        Line::new("uds", "latency", tasks, rep, sum).spread(bare).print()?;
        let relayed = relayed_round_trips(tasks)?;
        let sum: Duration = relayed.iter().sum();
        Line::new("relay", "latency", tasks, rep, sum).spread(relayed).print()?;
        if arguments.coordinators > 1 {
            let hops = bare_calls(tasks)?;
            let sum: Duration = hops.iter().sum();
            Line::new("hops", "latency", tasks, rep, sum).spread(hops).print()?;
        }

        let mut times = Vec::with_capacity(usize::try_from(tasks)?);
        for n in 0..tasks {
            let begun = Instant::now();
            let result = parallel.run([delayed(noop)(n)])?;
            times.push(begun.elapsed());
            anyhow::ensure!(result == [n], "a result is wrong");
        }
        let sum: Duration = times.iter().sum();
        Line::new("allhands", "latency", tasks, rep, sum).spread(times).print()?;
    }
    Ok(())
}
