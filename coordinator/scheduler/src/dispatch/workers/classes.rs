//! Classes: workers indexed by what they can run, and by load. A *class* is a program with the
//! resources that its tasks need.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use allhands_common::id::WorkerId;
use allhands_common::policy::Policy;
use allhands_common::program::{Program, ProgramId};
use allhands_common::resources::Resources;
use allhands_common::sorted::SortedMap;
use allhands_common::time::Instant;

use super::{Worker, Workers};
use crate::state::Job;

/// Identifies a [`Class`]: a program and the resources that its tasks need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::dispatch) struct ClassId(u32);

/// The requirements of a class's tasks, and the workers that meet them.
#[derive(Debug)]
pub(in crate::dispatch) struct Class {
    pub(in crate::dispatch) required_resources: Resources,
    pub(in crate::dispatch) program: Program,
    /// Suitable workers with their loads, least loaded first.
    pub(in crate::dispatch) eligible_workers: BTreeSet<(u32, WorkerId)>,
    unplaceable_since: Option<Instant>,
}

impl Class {
    /// The eligible workers whose load is below `load`, least loaded first.
    pub(in crate::dispatch) fn workers_below_load(
        &self,
        load: u32,
    ) -> impl Iterator<Item = WorkerId> + '_ {
        self.eligible_workers.range(..(load, WorkerId(0))).map(|(_, worker)| *worker)
    }
}

/// All classes of the programs that jobs run.
#[derive(Debug, Default)]
pub(super) struct Classes {
    pub(super) by_id: SortedMap<ClassId, Class>,
    by_requirements: SortedMap<(ProgramId, Resources), ClassId>,
    next_id: u32,
}

impl Classes {
    /// Adds a worker to every class whose tasks it can run.
    pub(super) fn add_worker(&mut self, id: WorkerId, worker: &Worker) {
        for class in self.by_id.values_mut() {
            if worker.can_run(&class.required_resources, &class.program) {
                class.eligible_workers.insert((worker.load(), id));
            }
        }
    }

    /// Removes a worker from all classes.
    pub(super) fn remove_worker(&mut self, worker: WorkerId, load: u32) {
        for class in self.by_id.values_mut() {
            class.eligible_workers.remove(&(load, worker));
        }
    }

    /// Updates a worker's load in all classes.
    pub(super) fn update_load(&mut self, worker: WorkerId, old: u32, new: u32) {
        if old == new {
            return;
        }
        for class in self.by_id.values_mut() {
            if class.eligible_workers.remove(&(old, worker)) {
                class.eligible_workers.insert((new, worker));
            }
        }
    }
}

impl Workers {
    /// Returns the class of a batch's tasks. If it does not exist yet, creates it and lists all
    /// suitable workers in it.
    pub(in crate::dispatch) fn intern_class(&mut self, job: &Job, policy: &Policy) -> ClassId {
        let program = &job.program;
        let need = &policy.resources;
        if let Some(id) = self.find_class(program, need) {
            return id;
        }
        let mut class = Class {
            required_resources: need.clone(),
            program: program.clone(),
            eligible_workers: BTreeSet::new(),
            unplaceable_since: None,
        };
        let able = self
            .by_id
            .iter()
            .filter(|(_, worker)| worker.is_usable() && worker.can_run(need, program));
        class.eligible_workers.extend(able.map(|(id, worker)| (worker.load(), *id)));
        let id = ClassId(self.classes.next_id);
        self.classes.next_id += 1;
        self.classes.by_requirements.insert((program.id, need.clone()), id);
        self.classes.by_id.insert(id, class);
        id
    }

    pub(in crate::dispatch) fn class(&self, id: ClassId) -> Option<&Class> {
        self.classes.by_id.get(&id)
    }

    pub(in crate::dispatch) fn classes(&self) -> impl Iterator<Item = (&ClassId, &Class)> {
        self.classes.by_id.iter()
    }

    /// When the leader first found that no worker can run the queued tasks of a class.
    pub(in crate::dispatch) fn unplaceable_since_mut(
        &mut self,
        id: ClassId,
    ) -> Option<&mut Option<Instant>> {
        Some(&mut self.classes.by_id.get_mut(&id)?.unplaceable_since)
    }

    /// The class of `need` and `program`, if it exists.
    pub(in crate::dispatch) fn find_class(
        &self,
        program: &Program,
        need: &Resources,
    ) -> Option<ClassId> {
        self.classes.by_requirements.get(&(program.id, need.clone())).copied()
    }

    /// Forgets the classes of programs that no job runs any more.
    pub(in crate::dispatch) fn retain_programs(&mut self, used: impl Fn(&ProgramId) -> bool) {
        let gone: Vec<(ProgramId, Resources)> = self
            .classes
            .by_requirements
            .keys()
            .filter(|(program, _)| !used(program))
            .cloned()
            .collect();
        for key in gone {
            if let Some(id) = self.classes.by_requirements.remove(&key) {
                self.classes.by_id.remove(&id);
            }
        }
    }
}
