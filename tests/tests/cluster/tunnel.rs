//! A program in a network namespace without any network. Its `ssh` reaches `allhands tunnel`
//! through named pipes.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Command;

use allhands::prelude::*;

use crate::batch::{cluster, connect_to, wait_for};
use crate::support::{Again, allhands, can_unshare, eventually, kill_9, with_ssh};

/// The argument that makes this executable act as the program without a network.
pub(crate) const AS_FAR: &str = "far";

/// A fake `ssh`. It makes a directory with two pipes, lists it in the file `logins`, and connects
/// its streams to the pipes.
const SSH: &str = r#"
login=$(mktemp -d "$0.XXXXXX") && cd "$login" && mkfifo in out
echo "$login" >>../../logins
printf 'a banner\nwithout an end'
cat out &
exec cat >in
"#;

/// The length of one array, which takes 2 MiB.
const WORDS: u64 = 1 << 18;

fn doubled(array: Shared<[u64]>) -> Shared<[u64]> {
    allhands::put(&array.iter().map(|n| 2 * n).collect::<Vec<_>>()).unwrap()
}

fn arrays_travel(cluster: &Cluster, from: u64) {
    let array = cluster.put(&(from..from + WORDS).collect::<Vec<_>>()).unwrap();
    let back = Parallel::new().on(cluster).run([delayed(doubled)(array)]).unwrap().remove(0);
    assert!(back.iter().copied().eq((from..from + WORDS).map(|n| 2 * n)));
}

pub(crate) fn be_far(dir: &str) {
    let dir = Path::new(dir);
    let addresses = fs::read_to_string(dir.join("cluster")).unwrap();
    // Ask for a long lease, because on a busy machine a login may take longer than the usual one.
    let far = || Cluster::remote(addresses.trim(), dir.join("client")).lease(crate::support::BOUND);
    let cluster = eventually("the client connects", || far().connect().ok());
    arrays_travel(&cluster, 0);
    File::create(dir.join("halfway")).unwrap();
    wait_for(dir.join("broken"));
    arrays_travel(&cluster, 1);
    Parallel::new().on(&cluster).resume("far").run([delayed(|n| "x".repeat(n))(2 << 20)]).unwrap();
}

const NO_NETWORK: &[&str] = &["--map-current-user", "--net"];

fn without_network(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("unshare");
    command.args(NO_NETWORK).arg(program);
    command
}

pub(crate) fn program_using_an_ssh_tunnel_survives_losing_the_leader_and_the_tunnel() {
    if !can_unshare(NO_NETWORK) {
        return;
    }
    let dev = cluster();
    let dir = dev.dir();
    fs::write(dir.join("ssh"), "gateway\n").unwrap();
    File::create(dir.join("logins")).unwrap();
    let mut logins = BufReader::new(File::open(dir.join("logins")).unwrap());
    let mut serve = |exits: &mut Vec<Again>| {
        let mut login = String::new();
        if logins.read_line(&mut login).unwrap() > 0 {
            let login = Path::new(login.trim_end());
            let mut exit = allhands(["tunnel"]);
            exit.stdin(File::open(login.join("in")).unwrap());
            exits.push(Again(
                exit.stdout(File::create(login.join("out")).unwrap()).spawn().unwrap(),
            ));
        }
    };

    let mut far = without_network(std::env::current_exe().unwrap());
    with_ssh(far.arg(AS_FAR).arg(dir), dir, SSH);
    let mut far = Again::start(&mut far, &dir.join("far.log"));
    let mut exits = Vec::new();
    eventually("the first results arrive", || {
        serve(&mut exits);
        dir.join("halfway").exists().then_some(())
    });
    let leader = eventually("a leader is elected", || dev.leader());
    kill_9(dev.pid(&format!("coordinator-{leader}")));
    exits.clear();
    File::create(dir.join("broken")).unwrap();
    let ended = eventually("the program exits", || {
        serve(&mut exits);
        far.0.try_wait().unwrap()
    });
    assert!(ended.success());

    for line in ["export saved", "clear", "import saved"] {
        let mut command = without_network(crate::COMMAND);
        command.arg("cache").args(line.split(' ')).args(["--cluster", ".", "--patience", "60"]);
        with_ssh(command.current_dir(dir), dir, SSH);
        let mut command = Again::start(&mut command, &dir.join("cache.log"));
        let ended = eventually(line, || {
            serve(&mut exits);
            command.0.try_wait().unwrap()
        });
        assert!(ended.success(), "`cache {line}` should succeed through the tunnel");
    }
    assert!(fs::metadata(dir.join("saved")).unwrap().len() > 2 << 20);
}

pub(crate) fn a_program_that_knows_only_a_follower_finds_the_leader() {
    let dev = cluster();
    let leader = eventually("a leader is elected", || dev.leader());
    let addresses = fs::read_to_string(dev.dir().join("cluster")).unwrap();
    let follower = addresses.trim().split(',').nth(leader as usize % 3).unwrap();
    fs::write(dev.dir().join("cluster"), follower).unwrap();
    arrays_travel(&connect_to(dev.dir()), 0);
}
