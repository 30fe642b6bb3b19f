//! Combines values in one process, grouped exactly as the tree of tasks groups them. So a sum of
//! floats is the same wherever it is made.

use super::tree::FAN_IN;

pub(crate) struct LocalTree<T, F> {
    /// For each level, the value of its open group, and how many operands that has had.
    open_groups: Vec<(Option<T>, usize)>,
    combine: F,
}

impl<T, F: Fn(T, T) -> T> LocalTree<T, F> {
    pub(crate) const fn new(combine: F) -> Self {
        Self { open_groups: Vec::new(), combine }
    }

    #[inline]
    pub(crate) fn add(&mut self, mut value: T) {
        for (group, count) in &mut self.open_groups {
            if let Some(earlier) = group.take() {
                value = (self.combine)(earlier, value);
            }
            *count = (*count + 1) % FAN_IN;
            if *count > 0 {
                *group = Some(value);
                return;
            }
        }
        self.open_groups.push((Some(value), 1));
    }

    pub(crate) fn finish(self) -> Option<T> {
        let groups = self.open_groups.into_iter().filter_map(|(group, _)| group);
        groups.reduce(|later, earlier| (self.combine)(earlier, later))
    }
}
