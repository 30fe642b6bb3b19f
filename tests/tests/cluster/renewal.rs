//! Certificates run out while a cluster works, and nobody notices.

use std::fs;
use std::time::{Duration, Instant, SystemTime};

use allhands::prelude::*;
use allhands_common::net::authority::{Authority, Validity};
use allhands_common::net::identity::Identity;

use crate::batch::{connect, connect_to};
use crate::lost_directory::{name, square};
use crate::support::{Dev, eventually, kill_9};

/// Long enough for a cluster to start on a loaded machine.
const LIFE: Duration = Duration::from_secs(55);
const DAY: Duration = Duration::from_secs(24 * 3600);

#[expect(clippy::disallowed_methods, reason = "certificates are valid by the wall clock")]
pub(crate) fn certificates_are_renewed_while_a_cluster_works() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("dev");
    let start = || {
        let of = ["--coordinators", "3", "--workers", "2", "--slots", "1", "--apart"];
        Dev::start_in(&dir, &of)
    };
    drop(start());
    let authority = Authority::load(&dir).unwrap();
    // As somebody copies a new directory over an old one.
    let issue = |directory: &str, life| {
        let directory = dir.join(directory);
        let own = Identity::load(&directory).unwrap().subject().clone();
        let validity = Validity::for_duration(SystemTime::now(), life);
        let files = authority.issue(own.role, &own.name, validity, directory.clone()).unwrap();
        fs::write(directory.join("cert.pem"), files.cert_pem).unwrap();
        fs::write(directory.join("key.pem"), files.key_pem).unwrap();
    };
    let by_hand = ["coordinator-1", "coordinator-2", "coordinator-3", "client"];
    let issued = Instant::now();
    for directory in by_hand.into_iter().chain(["worker-1", "worker-2"]) {
        issue(directory, LIFE);
    }

    let dev = start();
    let program = connect(&dev);
    let goes_on = || {
        let squares = Parallel::new().on(&program).run((0..10).map(delayed(square))).unwrap();
        assert_eq!(squares, (0..10).map(square).collect::<Vec<_>>());
    };
    goes_on();
    for directory in by_hand {
        issue(directory, DAY);
    }
    eventually("all certificates of the start run out", || (issued.elapsed() > LIFE).then_some(()));

    // What coordinators show by now, and then what workers and programs do.
    drop(connect_to(dev.dir()));
    for id in 1..=3 {
        kill_9(dev.pid(&name(id)));
    }
    let _again = [1, 2, 3].map(|id| dev.start_again(&name(id)));
    eventually("both workers", || (dev.workers_ready() == 2).then_some(()));
    goes_on();
}
