//! Tasks that run as a different user than their worker.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use allhands::prelude::*;
use allhands_common::options::placement::WORKSPACE_ROOT;
use allhands_common::options::process::placement;
use allhands_store::tree::under_root;

use crate::batch::{connect, connect_to};
use crate::support::{Again, Dev, allhands, eventually, output, skip};

/// An unprivileged user.
const NOBODY: u32 = 65_534;

fn whoami(n: u64) -> (u64, u32) {
    // The task's user must be able to write to its temporary directory and standard error.
    std::fs::write(std::env::temp_dir().join("x"), "x").unwrap();
    std::fs::write("/dev/stderr", "").unwrap();
    (n, rustix::process::getuid().as_raw())
}

/// Calls `test` with a cluster whose worker runs tasks as [`NOBODY`].
fn with_another_user(test: impl FnOnce(&Dev)) {
    with_users(&format!("--user={NOBODY}:{NOBODY}"), test);
}

pub(crate) fn with_users(flag: &str, test: impl FnOnce(&Dev)) {
    if !rustix::process::geteuid().is_root() {
        return skip("needs root, to start tasks as another user");
    }
    let dev = Dev::start(&["--coordinators", "1", "--workers", "0"]);
    output(allhands(["init"]).arg(dev.dir()).args(["--add", "worker:other"]));
    // Use a directory that anybody may traverse, like /var/lib. Copy the command there too, since
    // the original may be in a private home.
    let place = tempfile::tempdir().unwrap();
    std::fs::set_permissions(place.path(), PermissionsExt::from_mode(0o711)).unwrap();
    let command = place.path().join("allhands");
    // Copy with `cp`: another thread's child could inherit a file that is open here, and then it
    // could not be executed.
    output(Command::new("cp").args(["-p", crate::COMMAND]).arg(&command));
    let addresses = std::fs::read_to_string(dev.dir().join("cluster")).unwrap();
    let mut worker = Command::new(command);
    worker.args(["worker", "--slots", "2", "--coordinators", addresses.trim(), flag]);
    worker.args(["--env=SITE=north", "--env=ROLE"]).envs([("ROLE", "reader"), ("SECRET", "1")]);
    worker.arg("--identity").arg(dev.dir().join("other"));
    worker.arg("--dir").arg(place.path().join("data"));
    let _worker = Again::start(&mut worker, &dev.dir().join("other.log"));
    eventually("the worker registers", || (dev.workers_ready() == 1).then_some(()));
    test(&dev);
}

pub(crate) fn tasks_run_as_the_user_of_the_worker() {
    with_another_user(|dev| {
        let users = Parallel::new().on(&connect(dev)).run((0..4).map(delayed(whoami))).unwrap();
        assert_eq!(users, [0, 1, 2, 3].map(|n| (n, NOBODY)));
    });
}

pub(crate) fn tasks_have_a_name_a_home_and_the_variables_of_the_operator() {
    for (flag, name) in [("--user=nobody", "nobody"), ("--user-ids=60100-60199", "bob")] {
        with_users(flag, |dev| {
            let script = "touch ~/file && echo $USER $(id -un) $SITE $ROLE $SECRET";
            let run = |script: String| output(Command::new("sh").args(["-c", &script]));
            let bob = connect_to(crate::owners::join(dev, "bob"));
            let said = Parallel::new().on(&bob).run([delayed(run)(script.to_owned())]).unwrap();
            assert_eq!(said[0].trim(), format!("{name} {name} north reader"));
        });
    }
}

fn read(path: PathBuf) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The tasks' user cannot read the program's directory, so the worker needs a copy.
pub(crate) fn workers_get_the_current_content_of_declared_files_on_each_run() {
    with_another_user(|dev| {
        let directory = tempfile::tempdir_in(".").unwrap();
        std::fs::set_permissions(directory.path(), PermissionsExt::from_mode(0o700)).unwrap();
        let [table, other] = ["table", "other"]
            .map(|name| Path::new(directory.path().file_name().unwrap()).join(name));
        std::fs::write(&other, "").unwrap();
        let parallel = Parallel::new().on(&connect(dev)).files([&table]);
        let error = parallel.run([delayed(read)(table.clone())]).unwrap_err();
        assert!(format!("{error:?}").contains("/table: No such file"), "{error:?}");
        for text in ["first", "again"] {
            std::fs::write(&table, text).unwrap();
            let found = parallel.run([delayed(read)(table.clone())]).unwrap();
            assert_eq!(found, [Some(text.to_owned())]);
        }

        let error = parallel.run([delayed(read)(other)]).unwrap_err();
        assert!(error.to_string().contains("other, which only this machine has"), "{error}");
    });
}

/// Returns the paths that hold this task's data.
fn places((_, table): (Shared<[u8]>, PathBuf)) -> Vec<PathBuf> {
    let [temporary, in_home] =
        [std::env::temp_dir(), std::env::home_dir().unwrap()].map(|directory| {
            std::fs::write(directory.join("secret"), "secret").unwrap();
            directory.join("secret")
        });
    let variables = format!("/proc/{}/environ", std::process::id());
    let workspace = placement().workspace.as_ref().unwrap().join(WORKSPACE_ROOT);
    let roots = [placement().trees.files.copy.as_deref(), Some(&workspace)];
    // Where any user may mount the folder, the worker has no copy of it.
    let tables = roots.into_iter().flatten().map(|root| under_root(root, &table));
    let own: Vec<_> = [temporary, in_home, variables.into()].into_iter().chain(tables).collect();
    assert!(own.iter().all(|path| File::open(path).is_ok()));
    let store = placement().store.as_deref().unwrap();
    own.into_iter().chain([store.into()]).collect()
}

fn is_denied(path: PathBuf) -> bool {
    File::open(path).is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

pub(crate) fn tasks_of_one_identity_cannot_read_those_of_another() {
    with_users("--user-ids=60100-60199", |dev| {
        let directory = tempfile::tempdir_in(".").unwrap();
        std::fs::set_permissions(directory.path(), PermissionsExt::from_mode(0o700)).unwrap();
        let table = directory.path().join("table");
        std::fs::write(&table, "secret").unwrap();
        let ann = connect(dev);
        let bob = connect_to(crate::owners::join(dev, "bob"));
        let array = ann.put(&[7u8; 1 << 16][..]).unwrap();
        let parallel = Parallel::new().on(&ann).files([&table]).env("SECRET", "secret");
        let places = parallel
            .run([delayed(places)((array, table.canonicalize().unwrap()))])
            .unwrap()
            .concat();
        let denied = Parallel::new()
            .on(&bob)
            .run(places.clone().into_iter().map(delayed(is_denied)))
            .unwrap();
        assert_eq!(denied, vec![true; places.len()], "{places:?}");
    });
}
