//! A session's part in keeping the [originals](allhands_originals) of the user's files.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use allhands_calls::error::Error;
use allhands_calls::outputs::Destination;
use allhands_calls::outputs::collection::Collection;
use allhands_originals::{Keeper, Settings, finish_interrupted};
use allhands_os::shield;
use allhands_os::sync::Mutex;

use crate::notice::notice;
use crate::program::program_name;

#[derive(Debug, Default)]
pub(crate) struct Originals {
    settings: Settings,
    collection: Option<Collection>,
    /// The keeper and its stop flag, once the session has outputs.
    keeper: OnceLock<(Arc<Mutex<Keeper>>, Arc<AtomicBool>)>,
}

impl Originals {
    /// Finishes what killed programs have left, before this one reads any file for its tasks. Call
    /// this on a user's thread, since it reads environment variables.
    pub(crate) fn open(collection: Option<Collection>) -> Result<Self, Error> {
        let name = collection.as_ref().map_or_else(program_name, |it| it.name.clone());
        let settings = Settings::from_env(name).map_err(Error::files)?;
        finish_interrupted(&settings).iter().for_each(notice);
        Ok(Self { settings, collection, keeper: OnceLock::new() })
    }

    fn keeper(&self) -> Arc<Mutex<Keeper>> {
        let (keeper, _) = self.keeper.get_or_init(|| {
            let keeper = Keeper::new(self.settings.clone());
            let stop_flag = keeper.stop_flag();
            (Arc::new(keeper.into()), stop_flag)
        });
        Arc::clone(keeper)
    }

    /// Where the files of this session's tasks go.
    pub(crate) fn destination(&self) -> Destination {
        match self.collection.clone() {
            Some(collection) => Destination::Collection(self.keeper(), collection),
            None => Destination::Folder(self.keeper()),
        }
    }

    /// Lets no further outputs arrive, and waits for those that are being put in place.
    pub(crate) fn close(&self) {
        let Some((keeper, is_stopped)) = self.keeper.get() else { return };
        is_stopped.store(true, Ordering::SeqCst);
        shield::wait();
        // The writer may be waiting for the network. If it outlasts the process, the next program
        // removes what it has staged.
        if let Some(mut keeper) = keeper.try_lock() {
            keeper.close();
        }
    }
}
