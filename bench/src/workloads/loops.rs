//! The loops of `allhands-bench-loops`, on the cluster that the arguments choose.

use std::time::Instant;

use allhands::Parallel;
use allhands_bench_loops::{self as loops, Judge, cpu_time};
use rustix::time::ClockId;

use super::warm;
use crate::Arguments;
use crate::cluster::Measured;
use crate::measure::Line;

pub(super) fn trials(arguments: &Arguments) -> anyhow::Result<()> {
    loops::trials(arguments.tasks, arguments)
}

pub(super) fn uneven(arguments: &Arguments) -> anyhow::Result<()> {
    loops::uneven(arguments.tasks, arguments)
}

pub(super) fn mandelbrot(arguments: &Arguments) -> anyhow::Result<()> {
    loops::mandelbrot(arguments.tasks, arguments)
}

impl Judge for Arguments {
    fn compare<T: PartialEq + Send>(
        &self,
        name: &str,
        items: u64,
        with_rayon: impl Fn() -> T + Sync,
        with_allhands: impl Fn(Parallel) -> allhands::Result<T>,
    ) -> anyhow::Result<()> {
        let measured = Measured::start(self)?;
        warm(&measured, self.workers)?;
        let threads = usize::try_from(self.workers)?;
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build()?;
        for rep in 0..self.repeats {
            let begun = Instant::now();
            let expected = pool.install(&with_rayon);
            Line::new("rayon", name, items, rep, begun.elapsed()).print()?;

            let (begun, cpu_before) = (Instant::now(), cpu_time(ClockId::ProcessCPUTime));
            let result = with_allhands(Parallel::new().on(&measured.cluster))?;
            let (took, cpu) = (begun.elapsed(), cpu_time(ClockId::ProcessCPUTime) - cpu_before);
            anyhow::ensure!(result == expected, "the result is wrong");
            let mut line = Line::new("allhands", name, items, rep, took);
            line.program_cpu_ratio = Some(cpu.div_duration_f64(took * self.workers));
            line.print()?;
        }
        Ok(())
    }
}
