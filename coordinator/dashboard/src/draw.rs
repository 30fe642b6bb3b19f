//! Pictures, as SVG. Their colours are classes of `assets/page.css`.

pub(crate) mod colour;
pub(crate) mod graph;
pub(crate) mod timeline;
