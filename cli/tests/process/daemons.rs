//! What coordinators and workers report about themselves when they are started one by one.

use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Again, BOUND, allhands, eventually, output, run};

/// The coordinators of one cluster. Each writes its own log file.
struct Coordinators {
    dir: PathBuf,
    addresses: Vec<String>,
}

impl Coordinators {
    /// Creates a cluster of `count` coordinators on free ports. Another process could take a port
    /// before its coordinator binds it, although that has not been observed.
    fn new(dir: PathBuf, count: usize) -> Self {
        let held: Vec<_> = (0..count).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        let at = |socket: &UdpSocket| socket.local_addr().unwrap().to_string();
        let addresses: Vec<_> = held.iter().map(at).collect();
        output(allhands(["init"]).arg(&dir).args(["--at", &addresses.join(",")]));
        Self { dir, addresses }
    }

    fn members(&self) -> String {
        let members: Vec<_> =
            (1..).zip(&self.addresses).map(|(id, at)| format!("{id}={at}")).collect();
        members.join(",")
    }

    fn command(&self, id: usize) -> Command {
        let listen = &self.addresses[id - 1];
        let name = id.to_string();
        let mut command = allhands(["coordinator", "--id", &name, "--listen", listen]);
        command.args(["--members", &self.members()]);
        command.arg("--identity").arg(self.dir.join(format!("coordinator-{id}")));
        command.arg("--dir").arg(self.dir.join(format!("data-{id}")));
        command
    }

    fn start(&self, id: usize) -> Again {
        Again::start(&mut self.command(id), &self.log(id))
    }

    fn log(&self, id: usize) -> PathBuf {
        self.dir.join(format!("log-{id}"))
    }

    fn logged(&self, id: usize) -> String {
        std::fs::read_to_string(self.log(id)).unwrap()
    }

    /// Waits until every coordinator has logged who leads. Waiting for a majority is not enough,
    /// because a new coordinator votes only after it has copied the Raft log.
    fn until_founded(&self) {
        for id in 1..=self.addresses.len() {
            eventually(&format!("coordinator {id} says who leads"), || {
                let says = |what| self.logged(id).contains(&format!("coordinator {id} {what}"));
                (says("leads\n") || says("follows coordinator ")).then_some(())
            });
        }
    }
}

fn until_logged(log: &Path, what: &str) {
    eventually(what, || std::fs::read_to_string(log).unwrap().contains(what).then_some(()));
}

#[test]
#[ignore = "slow"]
fn coordinator_waits_for_its_peers_at_first_start_and_rejects_a_changed_member_list() {
    let temporary = tempfile::tempdir().unwrap();
    let three = Coordinators::new(temporary.path().join("x"), 3);
    // Create the data directory beforehand, and make it readable by everybody.
    std::fs::create_dir(three.dir.join("data-1")).unwrap();
    std::fs::set_permissions(three.dir.join("data-1"), PermissionsExt::from_mode(0o755)).unwrap();

    let first = three.start(1);
    until_logged(&three.log(1), &format!("coordinator 1 is ready at {}", three.addresses[0]));
    let waits = "coordinator 1 has an empty data directory and is waiting for all coordinators to be reachable: 1 of 3 answer so far";
    until_logged(&three.log(1), waits);
    let others = [2, 3].map(|id| three.start(id));
    three.until_founded();
    for inner in ["data-1/raft", "data-1/segments", "data-1/programs", "data-2"] {
        let mode = std::fs::metadata(three.dir.join(inner)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{inner}");
    }

    drop((first, others));
    let alone = Coordinators { addresses: three.addresses[..1].to_vec(), ..three };
    let (code, _, error) = run(&mut alone.command(1));
    assert_eq!(code, Some(1), "{error}");
    let names_both =
        error.contains("--members has the ids [1],") && error.contains("has the ids [1, 2, 3]");
    assert!(names_both && error.contains("cannot change an existing cluster"), "{error}");
}

#[test]
#[ignore = "slow"]
fn unresponsive_coordinator_is_logged_periodically() {
    let temporary = tempfile::tempdir().unwrap();
    let three = Coordinators::new(temporary.path().join("x"), 3);
    let _first = three.start(1);
    let _second = three.start(2);
    let third = three.start(3);
    three.until_founded();

    // Kill coordinator 3. The leader will then try to reach it many times a second.
    drop(third);
    let silent = "does not answer coordinator=3";
    let says = |what: &str| (1..=2).any(|id| three.logged(id).contains(what)).then_some(());
    eventually(silent, || says(silent));
    let _third = three.start(3);
    eventually("coordinator 3 is reachable again", || says("reachable again coordinator=3"));
    for id in 1..=2 {
        let logged = three.logged(id);
        // The warning is logged at most once in 30 s. A slow machine may have time for several.
        assert!(
            logged.matches(silent).count() <= 3,
            "the warning should not repeat for each retry: {logged}"
        );
        assert!(!logged.contains("openraft"), "{logged}");
    }
}

/// Receives a daemon's notifications, as systemd does.
struct Manager(UnixDatagram);

impl Manager {
    fn of(command: &mut Command, socket: &Path) -> Self {
        let manager = UnixDatagram::bind(socket).unwrap();
        manager.set_read_timeout(Some(BOUND)).unwrap();
        command.env("NOTIFY_SOCKET", socket);
        Self(manager)
    }

    #[track_caller]
    fn hears(&self, what: &str) -> Vec<String> {
        let mut heard = Vec::new();
        while !heard.iter().any(|line: &String| line.starts_with(what)) {
            let mut message = [0; 4096];
            let bytes = self.0.recv(&mut message).unwrap_or_else(|_| panic!("{what}: {heard:?}"));
            let message = std::str::from_utf8(&message[..bytes]).unwrap();
            heard.extend(message.lines().map(str::to_owned));
        }
        heard
    }
}

#[test]
fn daemons_report_their_status_to_systemd() {
    let temporary = tempfile::tempdir().unwrap();
    let three = Coordinators::new(temporary.path().join("x"), 3);
    let dir = &three.dir;

    let mut worker = allhands(["worker", "--coordinators", &three.addresses.join(",")]);
    worker.arg("--identity").arg(dir.join("worker-1")).arg("--dir").arg(dir.join("worker"));
    worker.env("WATCHDOG_USEC", "60000000");
    let of_worker = Manager::of(&mut worker, &dir.join("worker.socket"));
    let mut worker = Again::start(&mut worker, &dir.join("worker.log"));
    let heard = of_worker.hears("STATUS=looking for the leader");
    assert!(!heard.contains(&"READY=1".to_owned()), "{heard:?}");

    // A coordinator should report that it is ready without waiting for its peers, because they may
    // be started after it.
    let start = |id: usize| {
        let mut command = three.command(id);
        let manager = Manager::of(&mut command, &dir.join(format!("{id}.socket")));
        (manager, Again::start(&mut command, &dir.join(format!("{id}.log"))))
    };
    let (of_first, _first) = start(1);
    let heard = of_first.hears("STATUS=waits: this coordinator cannot reach a leader");
    assert!(heard.contains(&"READY=1".to_owned()), "{heard:?}");
    let _others = [2, 3].map(|id| {
        let (manager, running) = start(id);
        manager.hears("READY=1");
        running
    });
    of_worker.hears("READY=1");
    of_worker.hears("WATCHDOG=1");

    kill_process(Pid::from_child(&worker.0), Signal::TERM).unwrap();
    of_worker.hears("STOPPING=1");
    assert!(worker.0.wait().unwrap().success());
}

#[test]
fn coordinator_that_lost_its_data_does_not_silently_start_a_new_cluster() {
    let temporary = tempfile::tempdir().unwrap();
    let alone = Coordinators::new(temporary.path().join("x"), 1);
    let command = || alone.command(1);
    let leads = |command: &mut Command| {
        let running = Again::start(command, &alone.log(1));
        until_logged(&alone.log(1), "coordinator 1 leads\n");
        running
    };
    drop(leads(&mut command()));
    {
        let _running = leads(&mut command());
        let (code, _, error) = run(&mut command());
        assert_eq!(code, Some(1), "{error}");
        assert!(error.contains("a coordinator is running in"), "{error}");
    }
    drop(leads(&mut command()));

    let data = alone.dir.join("data-1");
    let unmounted = alone.dir.join("mounted-elsewhere");
    std::fs::rename(&data, &unmounted).unwrap();
    let (code, _, error) = run(&mut command());
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("is empty") && error.contains("--data-lost"), "{error}");

    drop(leads(command().arg("--data-lost")));
    drop(leads(&mut command()));

    // Put the old data directory back, as if the lost disk had returned. Its data predates the new
    // cluster, so the coordinator should refuse to start.
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&unmounted, &data).unwrap();
    let (code, _, error) = run(&mut command());
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("out of date"), "{error}");
}

#[test]
#[ignore = "slow"]
fn worker_logs_unreachable_coordinators_once() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("x");
    output(allhands(["init"]).arg(&dir));
    let deaf = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = deaf.local_addr().unwrap().to_string();
    let mut worker = allhands(["worker", "--log", "info,allhands_common=debug", "--coordinators"]);
    worker.arg(&address).arg("--identity").arg(dir.join("worker-1"));
    worker.arg("--dir").arg(dir.join("worker"));
    let log = dir.join("log");
    let _worker = Again::start(&mut worker, &log);
    let lines = |level: &str| -> Vec<String> {
        let logged = std::fs::read_to_string(&log).unwrap();
        let about = logged.lines().filter(|line| {
            line.contains("no connection to the coordinator") && line.contains(level)
        });
        about.map(str::to_owned).collect()
    };
    // The worker should warn only once, and log its retries at debug level.
    eventually("the worker has retried", || (lines("DEBUG").len() >= 2).then_some(()));
    let [warning] = lines("WARN").try_into().unwrap();
    assert!(warning.contains(&address) && warning.contains("nothing answers"), "{warning}");
}

#[test]
fn example_config_files_list_every_flag_of_the_coordinator_and_the_worker() {
    for daemon in ["coordinator", "worker"] {
        let path = format!("{}/../packaging/examples/{daemon}.toml", env!("CARGO_MANIFEST_DIR"));
        let example = std::fs::read_to_string(&path).unwrap().replace("\n#", "\n");
        let help = output(&mut allhands([daemon, "--help"]));
        let flags =
            help.lines().filter_map(|line| line.trim().strip_prefix("--")?.split(' ').next());
        for flag in flags.filter(|flag| *flag != "config") {
            assert!(
                example.contains(&format!("\n{flag} = ")),
                "{path} should list the flag {flag}"
            );
        }
    }
}

#[test]
fn daemon_leaves_its_error_in_a_file_for_its_supervisor() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("error");
    let mut command = Coordinators::new(dir.path().join("cluster"), 1).command(1);
    std::fs::remove_dir_all(dir.path().join("cluster/coordinator-1")).unwrap();

    let (code, _, errors) = run(command.arg("--error-file").arg(&file));
    let error = std::fs::read_to_string(file).unwrap();
    assert!(code == Some(1) && errors.ends_with(&format!("error: {error}\n")), "{errors}");
}
