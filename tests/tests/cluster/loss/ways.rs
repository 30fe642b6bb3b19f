//! The ways of calling. Each makes the values of a case, waits for the fault, and reads them.

use std::time::Duration;

use allhands::prelude::*;
use allhands::{RunError, Until, call};

use super::case::Kind::{
    self, Deterministic, DeterministicUsed, NotIdempotent, Random, RandomUsed,
};
use super::case::{Case, PARTS, Part, Size, hash};
use super::gates::{Gate, Gates, until};
use super::oracle::{Reading, reading};
use super::tasks::{self, Value, producer};

/// What the readers of each part got.
type Readings = [Vec<Reading>; PARTS];

pub(super) struct Way {
    pub(super) name: &'static str,
    pub(super) run: fn(&Caller) -> Readings,
    pub(super) kinds: &'static [Kind],
    /// How many of a case's tasks wait at a gate.
    pub(super) held_slots: usize,
}

const ALL: &[Kind] = &[Deterministic, DeterministicUsed, Random, RandomUsed, NotIdempotent];
const IDEMPOTENT: &[Kind] = &[Deterministic, DeterministicUsed, Random, RandomUsed];
const UNUSED: &[Kind] = &[Deterministic, Random, NotIdempotent];
const UNUSED_IDEMPOTENT: &[Kind] = &[Deterministic, Random];

macro_rules! ways {
    ($($run:ident: $kinds:expr, $held:expr;)*) => {
        &[$(Way { name: stringify!($run), run: $run, kinds: $kinds, held_slots: $held }),*]
    };
}

pub(super) const WAYS: &[Way] = ways! {
    parallel: UNUSED, 0;
    unfetched: UNUSED_IDEMPOTENT, PARTS;
    named_run: UNUSED_IDEMPOTENT, 0;
    reduce: UNUSED_IDEMPOTENT, PARTS - 1;
    submit: ALL, 0;
    running: UNUSED_IDEMPOTENT, PARTS;
    passed: ALL, 0;
    pending: ALL, 0;
    pipeline: ALL, 0;
    awaited: ALL, 0;
    arguments: UNUSED_IDEMPOTENT, 0;
    task_submit: ALL, 1;
    task_parallel: UNUSED, 1;
    returned_value: ALL, 0;
    returned_execution: ALL, 0;
    returned_array: ALL, 0;
    array_of_running_call: &[Deterministic, RandomUsed], PARTS;
    array_of_ended_call: &[Deterministic, RandomUsed], 0;
    cached: IDEMPOTENT, 0;
    memo: IDEMPOTENT, 0;
    detached: UNUSED, 0;
};

impl Way {
    pub(super) fn of(case: &Case) -> &'static Self {
        WAYS.iter().find(|way| way.name == case.way).unwrap()
    }

    pub(super) fn applies(&self, size: Size) -> bool {
        size != Size::File || !self.name.contains("array")
    }
}

/// The program's thread, or the task, that makes the calls of a case.
pub(super) struct Caller {
    pub(super) case: Case,
    pub(super) gates: Gates,
    /// `None` in a task.
    pub(super) session: Option<Session>,
}

#[derive(Clone)]
pub(super) struct Session {
    pub(super) cluster: Cluster,
    /// A call that ends after the fault.
    pub(super) blocker: Execution<()>,
}

impl Caller {
    pub(super) fn parts(&self) -> [Part; PARTS] {
        self.case.parts(&self.gates)
    }

    fn session(&self) -> &Session {
        self.session.as_ref().unwrap()
    }

    fn submit<R: allhands::Arg>(&self, call: Delayed<R>) -> Execution<R> {
        match &self.session {
            Some(session) => session.cluster.submit(call).unwrap(),
            None => call.submit().unwrap(),
        }
    }

    fn submit_parts(&self, call: impl Fn(Part) -> Delayed<Value>) -> [Execution<Value>; PARTS] {
        self.parts().map(|part| self.submit(call(part)))
    }

    fn parallel(&self) -> Parallel {
        let parallel = Parallel::new().batch_size(1).idempotent(self.case.kind != NotIdempotent);
        match &self.session {
            Some(session) => parallel.on(&session.cluster),
            None => parallel,
        }
    }

    fn wait_until_held(&self) {
        until(|| self.parts().iter().all(|part| self.gates.is_held(&part.name())));
    }

    fn wait_for_fault(&self) {
        self.gates.write(&self.case.name(), "ready", "");
        match self.session {
            Some(_) => self.gates.wait_for_file(&self.case.name(), "resume"),
            None => self.gates.hold(&self.case.name(), Gate::AfterFault),
        }
    }

    fn read_in_task(&self, value: &Execution<Value>) -> Reading {
        reading(self.submit(call(tasks::read, (value,))).result())
    }

    /// Lets the calls end, uses their values if the case says so, and waits for the fault. Then
    /// `first_reader` reads each value, and after it the caller.
    fn read_across_fault(
        &self,
        values: &[Execution<Value>; PARTS],
        first_reader: impl Fn(usize) -> Option<Reading>,
    ) -> Readings {
        allhands::wait(values, Until::All);
        let mut readings = values.each_ref().map(|value| {
            Vec::from_iter(self.case.kind.is_used().then(|| self.read_in_task(value)))
        });
        self.wait_for_fault();
        for (number, readings) in readings.iter_mut().enumerate() {
            readings.extend(first_reader(number));
            readings.push(receive(&values[number]));
        }
        readings
    }

    fn pass_on_after_fault(&self, values: &[Execution<Value>; PARTS]) -> Readings {
        self.read_across_fault(values, |number| Some(self.read_in_task(&values[number])))
    }

    fn run_across_fault(&self, parallel: &Parallel) -> Readings {
        let batch = parallel.start(self.parts().map(delayed(tasks::produce))).unwrap();
        until(|| self.parts().iter().all(Part::is_produced));
        self.wait_for_fault();
        receive_all(batch.wait())
    }
}

fn receive(value: &Execution<Value>) -> Reading {
    reading(value.result().map(Value::receive))
}

fn receive_all(values: Result<Vec<Value>, RunError>) -> Readings {
    std::array::from_fn(|number| {
        vec![reading(values.as_ref().map(|values| values[number].clone().receive()))]
    })
}

/// At the fault the program has not read the results, but its session may have fetched them.
fn parallel(caller: &Caller) -> Readings {
    caller.run_across_fault(&caller.parallel())
}

/// The calls of a `Parallel` end while the program is stopped, so it cannot have their results.
fn unfetched(caller: &Caller) -> Readings {
    let calls = caller.parts().map(|part| delayed(tasks::produce_at)(part, Gate::BeforeFault));
    let batch = caller.parallel().start(calls).unwrap();
    caller.wait_until_held();
    caller.wait_for_fault();
    receive_all(batch.wait())
}

fn named_run(caller: &Caller) -> Readings {
    caller.run_across_fault(&caller.parallel().resume(caller.case.name()))
}

fn reduce(caller: &Caller) -> Readings {
    let [first, last] = caller.parts();
    let ready = std::thread::spawn(move || {
        until(|| first.is_produced() && last.gates.is_held(&last.name()));
        first.gates.write(&first.case.name(), "ready", "");
    });
    let parts = caller.parts().into_dist_iter().with_options(caller.parallel());
    let values = parts.map(tasks::produce_list).reduce_with(|left, right| [left, right].concat());
    let values = values.unwrap_or_else(|error| panic!("{error}")).unwrap();
    ready.join().unwrap();
    receive_all(Ok(values))
}

fn submit(caller: &Caller) -> Readings {
    caller.read_across_fault(&caller.submit_parts(producer), |_| None)
}

/// The calls are running during the fault.
fn running(caller: &Caller) -> Readings {
    let values = caller.submit_parts(|part| delayed(tasks::produce_at)(part, Gate::AfterFault));
    caller.wait_until_held();
    caller.wait_for_fault();
    values.map(|value| vec![caller.read_in_task(&value), receive(&value)])
}

fn passed(caller: &Caller) -> Readings {
    caller.pass_on_after_fault(&caller.submit_parts(producer))
}

/// The readers are submitted before the fault, and start after it.
fn pending(caller: &Caller) -> Readings {
    let values = caller.submit_parts(producer);
    let blocker = &caller.session().blocker;
    let readers =
        values.each_ref().map(|value| caller.submit(call(tasks::read_after, (value, blocker))));
    caller.read_across_fault(&values, |number| Some(reading(readers[number].result())))
}

/// Only the handle of the last stage is kept.
fn pipeline(caller: &Caller) -> Readings {
    let ends = caller.parts().map(|part| {
        let mut value = caller.submit(producer(part.clone()));
        for stage in [1_u8, 2] {
            value = caller.submit(call(tasks::produce_stage, (part.clone(), stage, &value)));
        }
        value
    });
    caller.pass_on_after_fault(&ends)
}

fn awaited(caller: &Caller) -> Readings {
    let values = caller.submit_parts(producer);
    caller.read_across_fault(&values, |number| {
        Some(reading(caller.submit(delayed(tasks::read_handle)(values[number].clone())).ok()))
    })
}

/// Recomputing the value needs an argument and an array that the program has dropped.
fn arguments(caller: &Caller) -> Readings {
    caller.pass_on_after_fault(&caller.submit_parts(|part| {
        let argument = tasks::text(!hash(part.name()), part.case.size.result_bytes());
        let array = caller.session().cluster.put(argument.as_bytes()).unwrap();
        delayed(tasks::produce_from)(part, argument, array)
    }))
}

fn task_submit(caller: &Caller) -> Readings {
    in_task(caller, submit)
}

fn task_parallel(caller: &Caller) -> Readings {
    in_task(caller, parallel)
}

/// Moves the case into a task, which is running during the fault, and runs `way` there.
fn in_task(caller: &Caller, way: fn(&Caller) -> Readings) -> Readings {
    if caller.session.is_none() {
        return way(caller);
    }
    let parent = caller.submit(delayed(parent)(caller.case.clone(), caller.gates.clone()));
    parent.result().unwrap_or_else(|error| std::array::from_fn(|_| vec![reading(Err(&error))]))
}

fn parent(case: Case, gates: Gates) -> Readings {
    let caller = Caller { case, gates, session: None };
    caller.parts()[0].record("parent");
    (Way::of(&caller.case).run)(&caller)
}

/// A task returns the value of its own child call.
fn returned_value(caller: &Caller) -> Readings {
    caller.pass_on_after_fault(&caller.submit_parts(delayed(tasks::produce_by_child)))
}

fn returned_execution(caller: &Caller) -> Readings {
    let calls = caller.parts().map(delayed(tasks::produce_execution));
    caller.pass_on_after_fault(&calls.map(|call| caller.submit(call).flatten()))
}

fn returned_array(caller: &Caller) -> Readings {
    let size = caller.case.size;
    let read_in_task = |array: &Shared<[u8]>| {
        reading(caller.submit(delayed(tasks::read_array)(array.clone(), size)).ok())
    };
    let arrays = caller.parallel().run(caller.parts().map(delayed(tasks::produce_array))).unwrap();
    let mut readings: Readings = std::array::from_fn(|number| {
        Vec::from_iter(caller.case.kind.is_used().then(|| read_in_task(&arrays[number])))
    });
    caller.wait_for_fault();
    for (array, readings) in arrays.into_iter().zip(&mut readings) {
        readings.push(read_in_task(&array));
        readings.push(reading(tasks::read_array(array, size)));
    }
    readings
}

/// Makes calls whose arguments are arrays of tasks that have ended. Recomputing those arrays needs
/// arguments that the program has dropped.
fn calls_with_arrays(caller: &Caller, gate: Option<Gate>) -> [Execution<Value>; PARTS] {
    caller.parts().map(|part| {
        let argument = tasks::text(!hash(part.name()), part.case.size.result_bytes());
        caller.submit(delayed(tasks::produce_for_call)(part, argument, gate)).result().unwrap()
    })
}

fn array_of_running_call(caller: &Caller) -> Readings {
    let values = calls_with_arrays(caller, Some(Gate::AfterFault));
    caller.wait_until_held();
    caller.wait_for_fault();
    values.map(|value| vec![receive(&value)])
}

fn array_of_ended_call(caller: &Caller) -> Readings {
    caller.pass_on_after_fault(&calls_with_arrays(caller, None))
}

fn cached(caller: &Caller) -> Readings {
    call_twice(caller, tasks::cached_producer)
}

fn memo(caller: &Caller) -> Readings {
    call_twice(caller, |part| producer(part).memo())
}

fn call_twice(caller: &Caller, call: fn(Part) -> Delayed<Value>) -> Readings {
    let values = caller.submit_parts(call);
    let mut readings = caller.pass_on_after_fault(&values);
    // Compare a second call only for deterministic functions, since a random one may give a new
    // value.
    if caller.case.kind.is_deterministic() {
        for (again, readings) in caller.submit_parts(call).iter().zip(&mut readings) {
            readings.push(receive(again));
        }
    }
    readings
}

fn detached(caller: &Caller) -> Readings {
    let cluster = &caller.session().cluster;
    let job = cluster.detached(caller.case.name(), Duration::from_secs(3600)).unwrap();
    let tasks = caller.parts().map(|part| job.submit(producer(part)).unwrap().id());
    let id = job.leave().unwrap();
    until(|| caller.parts().iter().all(Part::is_produced));
    caller.wait_for_fault();
    let job = cluster.job(id).unwrap();
    tasks.map(|task| vec![receive(&job.execution(task))])
}
