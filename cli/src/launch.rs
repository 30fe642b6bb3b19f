//! The commands that start the daemons of a cluster.
//!
//! * [`dev`] starts the daemons on this machine.
//! * [`up`] starts a [`host`] on each of several machines, over SSH or in a [`slurm`] allocation.
//! * [`cloud`] creates machines for `up` and `scale`, and a [`watchdog`] powers them off.
//! * [`scale`] starts workers while tasks wait.
//! * `dev` and `host` manage their daemons with a [`supervisor`], and a [`tether`] makes each
//!   daemon exit with its parent.

pub(crate) mod cloud;
pub(crate) mod dev;
pub(crate) mod host;
pub(crate) mod scale;
pub(crate) mod slurm;
pub(crate) mod supervisor;
pub(crate) mod tether;
pub(crate) mod up;
pub(crate) mod watchdog;
