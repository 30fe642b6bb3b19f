//! Exports a job as a Perfetto trace, with a track for each worker slot, a slice for each bar of
//! the timeline, and an arrow from each task to the tasks that it has called.
//!
//! The protobuf messages below declare only the needed fields of Perfetto's `trace.proto`, with the
//! same field numbers.

use std::collections::BTreeMap;

use allhands_common::id::TaskId;
use prost::Message;

use crate::phase::{Bar, Phase};
use crate::run::Run;
use crate::tracks::Tracks;

const SLICE_BEGIN: i32 = 1;
const SLICE_END: i32 = 2;
const INSTANT: i32 = 3;

/// Encodes a job's record as the contents of a `.pftrace` file.
pub fn trace(run: &Run) -> Vec<u8> {
    let tracks = Tracks::from_run(run);
    let mut bytes = Vec::new();
    let mut write = |timestamp: Option<u64>, track, event| {
        let packet =
            Packet { timestamp: timestamp.map(|us| us * 1000), sequence_id: 1, track, event };
        bytes.extend(Trace { packets: vec![packet] }.encode_to_vec());
    };
    let mut workers = BTreeMap::new();
    let mut slices: Vec<(u64, &Bar<'_>)> = Vec::new();
    let program = tracks.program.iter().map(|(worker, bars)| (*worker, "program".into(), bars));
    let slots = tracks.slots.iter().map(|it| (it.worker, format!("slot {}", it.number), &it.bars));
    for ((worker, name, bars), uuid) in program.chain(slots).zip((1..).step_by(2)) {
        let parent = *workers.entry(worker).or_insert_with(|| {
            write(None, Some(Track { uuid, name: run.worker_name(worker), parent: 0 }), None);
            uuid
        });
        let uuid = uuid + 1;
        write(None, Some(Track { uuid, name, parent }), None);
        slices.extend(bars.iter().map(|bar| (uuid, bar)));
    }
    slices.sort_by_key(|(_, bar)| bar.interval.start);
    let mut begins: Vec<_> =
        slices.iter().map(|(track, bar)| slice_begin_event(run, *track, bar)).collect();
    // The indices of the slices seen so far for each span, keyed by the span's first task.
    let mut earlier: BTreeMap<TaskId, Vec<usize>> = BTreeMap::new();
    for (place, (_, bar)) in slices.iter().enumerate() {
        let stretch = &bar.span.stretch;
        let parent = bar.span.parent.filter(|_| !earlier.contains_key(&stretch.first_task()));
        let caller =
            parent.and_then(|task| earlier.get(&run.tries_of(task).pop()?.stretch.first_task()));
        if let Some(theirs) = caller {
            let before = theirs
                .partition_point(|one| slices[*one].1.interval.start <= stretch.submitted_at.0);
            begins[theirs[before.saturating_sub(1)]].flow_ids.push(place as u64);
            begins[place].terminating_flow_ids.push(place as u64);
        }
        earlier.entry(stretch.first_task()).or_default().push(place);
    }
    for ((track, bar), begin) in slices.into_iter().zip(begins) {
        write(Some(bar.interval.start), None, Some(begin));
        write(
            Some(bar.interval.end),
            None,
            Some(Event { kind: SLICE_END, track, ..Event::default() }),
        );
    }
    for (at, track) in
        run.worker_losses().filter_map(|(at, worker)| Some((at, *workers.get(&worker)?)))
    {
        let lost = Event { kind: INSTANT, track, name: "lost".into(), ..Event::default() };
        write(Some(at), None, Some(lost));
    }
    bytes
}

fn slice_begin_event(run: &Run, track: u64, bar: &Bar<'_>) -> Event {
    let name = match bar.phase {
        Phase::Running => run.function_name(bar.span).into(),
        phase => format!("{}: {}", run.function_name(bar.span), phase.text()),
    };
    let annotations =
        [("call", run.span_title(bar.span)), ("task", bar.span.stretch.first_task().to_string())];
    let annotations = annotations.map(|(name, text)| Annotation { name: name.into(), text }).into();
    Event { kind: SLICE_BEGIN, track, name, annotations, ..Event::default() }
}

#[derive(Message)]
struct Trace {
    #[prost(message, repeated, tag = "1")]
    packets: Vec<Packet>,
}

#[derive(Message)]
struct Packet {
    /// In nanoseconds.
    #[prost(uint64, optional, tag = "8")]
    timestamp: Option<u64>,
    #[prost(uint32, tag = "10")]
    sequence_id: u32,
    #[prost(message, optional, tag = "11")]
    event: Option<Event>,
    #[prost(message, optional, tag = "60")]
    track: Option<Track>,
}

#[derive(Message)]
struct Track {
    #[prost(uint64, tag = "1")]
    uuid: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(uint64, tag = "5")]
    parent: u64,
}

#[derive(Message)]
struct Event {
    #[prost(message, repeated, tag = "4")]
    annotations: Vec<Annotation>,
    #[prost(int32, tag = "9")]
    kind: i32,
    #[prost(uint64, tag = "11")]
    track: u64,
    #[prost(string, tag = "23")]
    name: String,
    #[prost(fixed64, repeated, packed = "false", tag = "47")]
    flow_ids: Vec<u64>,
    #[prost(fixed64, repeated, packed = "false", tag = "48")]
    terminating_flow_ids: Vec<u64>,
}

#[derive(Message)]
struct Annotation {
    #[prost(string, tag = "6")]
    text: String,
    #[prost(string, tag = "10")]
    name: String,
}
