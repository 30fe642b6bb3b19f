//! A server in this process, and a client and a worker that were let in and say whatever they want.

use std::time::Duration;

use allhands_common::frame::Message;
use allhands_common::net::link::{Link, LinkReceiver};
use allhands_common::wire::client::{FromClient, ToClient};
use allhands_common::wire::worker::{FromWorker, ToWorker};
use allhands_server::cache;
use tokio::task::{LocalSet, spawn_local, yield_now};

use super::{directory, runtime};
use crate::talk::{Said, Talk};

/// Frames that wait in a link.
const FRAMES: usize = 1024;

/// Nothing that they say ends it.
pub fn server(bytes: &[u8]) {
    let (dir, runtime) = (directory(), runtime());
    LocalSet::new().block_on(&runtime, async {
        let cache = cache::Config {
            directory: dir.path().join("cache"),
            bytes_max: 1 << 20,
            namespace_bytes_max: 1 << 20,
            local_store: None,
        };
        let (entrance, core) =
            allhands_server::embedded(&dir.path().join("segments"), cache).expect("it starts");
        let core = spawn_local(core);
        let (client, theirs) = Link::<FromClient, ToClient>::pair(FRAMES);
        spawn_local(entrance.clone().client("ann".into(), theirs));
        let (worker, theirs) = Link::<FromWorker, ToWorker>::pair(FRAMES);
        spawn_local(async move { entrance.worker("", theirs).await });
        let ((mut client, to_client), (mut worker, to_worker)) = (client.split(), worker.split());
        spawn_local(hear(to_client));
        spawn_local(hear(to_worker));
        for said in Talk::read(bytes).take(FRAMES) {
            // A link that it has ended takes nothing.
            _ = match said {
                Said::ByClient(message, bulk) => client.send(*message, bulk).await,
                Said::ByWorker(message, bulk) => worker.send(*message, bulk).await,
            };
            yield_now().await;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(!core.is_finished(), "what a peer says ends the server");
    });
}

async fn hear<T: Message>(mut link: LinkReceiver<T>) {
    while let Ok(Some(_)) = link.recv().await {}
}
