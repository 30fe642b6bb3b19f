//! The arguments of `allhands originals`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct OriginalsArgs {
    /// The id that the program has printed, or that this command lists without one
    pub(crate) id: Option<String>,
    /// Only these files and folders
    pub(crate) paths: Vec<PathBuf>,
    /// Put copies of the originals back; what is in their place now is kept in turn, and added files stay
    #[arg(long, requires = "id")]
    pub(crate) restore: bool,
    /// Delete the originals, to free their space
    #[arg(long, requires = "id", conflicts_with = "restore")]
    pub(crate) discard: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}
