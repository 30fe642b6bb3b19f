//! Running tasks: who has which, on which thread, and what they do while they wait.
//!
//! * `threads` is the loop: one lane on the main thread, or many on threads of their own; `lanes` says which of the
//!   threads have a lane, `tasks` is what a task may ask of the cluster while it has one, `asked` who is to be told.
//! * `load` and `call` run tasks, `fill` finds the arguments that are elsewhere.
//! * `futures` is how tasks that are futures wait: without a thread.
//! * `notes` is what tasks say to people, on its way.

mod allowance;
mod asked;
mod call;
mod fill;
mod futures;
mod lanes;
mod load;
mod notes;
pub mod tasks;
pub(crate) mod threads;
