//! Combines the sources: paired ones advance together, and the others multiply, the last fastest.

use std::time::Instant;

use super::reader::Value;
use super::sources::Stream;

/// A value from each source of a group.
type Row = Vec<Value>;

#[derive(Debug)]
pub(super) struct Product {
    wheels: Vec<Wheel>,
    has_started: bool,
    has_ended: bool,
}

/// A group of paired sources, which turns like a wheel of an odometer.
#[derive(Debug)]
struct Wheel {
    streams: Vec<Stream>,
    /// The first wheel turns only once, so it keeps only its current row.
    keeps_rows: bool,
    rows: Vec<Row>,
    current: usize,
    is_read: bool,
}

impl Product {
    pub(super) fn new(groups: Vec<Vec<Stream>>) -> Self {
        let wheels = groups.into_iter().enumerate().map(|(index, streams)| Wheel {
            streams,
            keeps_rows: index > 0,
            rows: Vec::new(),
            current: 0,
            is_read: false,
        });
        Self { wheels: wheels.collect(), has_started: false, has_ended: false }
    }

    /// The number of combinations, if each source begins with `headers` other values.
    pub(super) fn count(&self, headers: u64) -> Option<u64> {
        let (mut product, mut has_values) = (1_u64, false);
        for wheel in &self.wheels {
            let mut rows = u64::MAX;
            for stream in &wheel.streams {
                let count = stream.count()?.saturating_sub(headers);
                has_values |= count > 0;
                rows = rows.min(count.max(1));
            }
            product = product.checked_mul(rows)?;
        }
        Some(if has_values { product } else { 0 })
    }

    /// The next combination, with a value from each source. There is none after an error.
    pub(super) fn next(&mut self) -> anyhow::Result<Option<impl Iterator<Item = &Value>>> {
        if self.has_ended {
            return Ok(None);
        }
        let moved = if self.has_started { self.advance() } else { self.start() };
        self.has_started = true;
        self.has_ended = !matches!(moved, Ok(true));
        Ok(moved?.then(|| self.wheels.iter().flat_map(|wheel| &wheel.rows[wheel.current])))
    }

    /// As in GNU parallel, an empty source counts as one empty value, unless all are empty.
    fn start(&mut self) -> anyhow::Result<bool> {
        let mut has_values = false;
        for wheel in &mut self.wheels {
            let mut row = Row::new();
            for stream in &mut wheel.streams {
                let value = stream.next()?;
                has_values |= value.is_some();
                wheel.is_read |= value.is_none();
                row.push(value.unwrap_or_else(|| Value { bytes: vec![], read_at: Instant::now() }));
            }
            wheel.rows.push(row);
        }
        Ok(has_values)
    }

    fn advance(&mut self) -> anyhow::Result<bool> {
        for wheel in self.wheels.iter_mut().rev() {
            if wheel.advance()? {
                return Ok(true);
            }
            wheel.current = 0;
        }
        Ok(false)
    }
}

impl Wheel {
    fn advance(&mut self) -> anyhow::Result<bool> {
        if self.current + 1 < self.rows.len() {
            self.current += 1;
            return Ok(true);
        }
        if self.is_read {
            return Ok(false);
        }
        let row = self.streams.iter_mut().map(|stream| stream.next().transpose());
        let Some(row) = row.collect::<Option<anyhow::Result<Row>>>() else {
            self.is_read = true;
            return Ok(false);
        };
        if !self.keeps_rows {
            self.rows.clear();
        }
        self.current = self.rows.len();
        self.rows.push(row?);
        Ok(true)
    }
}
