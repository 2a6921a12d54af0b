//! Empty, late, stale and full data directories, and the commands that abandon one.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use ringpost_testkit::{Signal, TIMEOUT, skipped};
use serde_json::json;

use crate::inboxes::all_users;
use crate::scenario::{ABANDON_TIME, Scenario, except, list, ringpost, run, wait};

const ALL: &[usize] = &[0, 1, 2];

/// Waits until `status` on `n1` suggests a destructive command containing `expected`, and runs it.
#[track_caller]
fn follow_status(scenario: &Scenario, expected: &str) {
    let line = scenario.wait_status(0, "or", expected);
    scenario.wait_status(0, "help", "");
    scenario.wait_status(0, "loses", "");
    let (_, args) = line.rsplit_once("ringpost ").expect("a command");
    ringpost(args).expect("the suggested command succeeds");
}

#[test]
fn one_empty_directory_is_refilled_without_an_operator() {
    let mut scenario = Scenario::new(3).serving(ALL);
    for &node in ALL {
        scenario.signal(&[node], Signal::Kill);
        scenario.mount_empty(node);
        scenario.start(&[node]);
        scenario.assert_recovers(ALL);
    }
    let removal = scenario.command(0, "remove --accept-loss n3");
    removal.expect_err("there is no loss to accept");
    scenario.assert_recovers(ALL);
}

#[test]
fn two_volumes_that_are_mounted_late_lose_nothing() {
    let mut scenario = Scenario::new(3).serving(ALL);
    scenario.stop(ALL);
    let volumes = [1, 2].map(|node| (node, scenario.mount_empty(node)));
    scenario.start(ALL);
    scenario.assert_safe_for(ABANDON_TIME, ALL);
    assert!(!ALL.iter().any(|&node| scenario.is_ready(node)));

    scenario.restart_on(&volumes);
    scenario.assert_recovers(ALL);
}

#[test]
fn two_stale_snapshots_do_not_replace_the_current_directories() {
    let mut scenario = Scenario::new(3).serving(ALL);
    let copies = [1, 2].map(|node| (node, scenario.copy_directory(node)));
    scenario.assert_recovers(ALL);
    scenario.signal(ALL, Signal::Kill);
    let volumes = copies.map(|(node, copy)| (node, scenario.mount(node, copy)));
    scenario.start(ALL);
    scenario.assert_safe_for(ABANDON_TIME, ALL);

    scenario.restart_on(&volumes);
    scenario.assert_recovers(ALL);
}

#[test]
fn force_abandons_the_old_directories_and_keeps_the_running_nodes() {
    let mut scenario = Scenario::new(3).serving(ALL);
    scenario.signal(&[1, 2], Signal::Kill);
    scenario.mount_empty(1);
    scenario.mount_empty(2);
    scenario.start(&[1, 2]);
    follow_status(&scenario, "remove --force n2 n3");
    scenario.accept_loss(&[0]);
    scenario.assert_recovers(ALL);
    scenario.wait_status(0, "loss", "n2");
}

#[test]
fn a_majority_that_was_forced_out_by_mistake_keeps_its_data() {
    let mut scenario = Scenario::new(3).serving(ALL);
    scenario.signal(&[1, 2], Signal::Kill);
    follow_status(&scenario, "remove --force n2 n3");
    scenario.start(&[1, 2]);
    scenario.assert_out_until_emptied(&[1, 2], &[0]);
}

#[test]
fn the_last_replica_is_awaited_until_its_loss_is_accepted() {
    let mut scenario = Scenario::new(3).with("--replicas", "1").serving(ALL);
    scenario.signal(&[2], Signal::Kill);
    let volume = scenario.mount_empty(2);
    scenario.start(&[2]);
    scenario.assert_safe_for(ABANDON_TIME, ALL);
    assert_eq!(
        scenario.inboxes.audit(scenario.node(0)),
        scenario.users_on(&[2])
    );
    assert_eq!(scenario.view(0)["missing_directories"], json!(["n3"]));
    assert_eq!(scenario.node(0).metric("ringpost_missing_directories"), 1);

    follow_status(&scenario, "remove --accept-loss n3");
    scenario.wait_settled(ALL);
    assert_eq!(scenario.view(0)["accepted_losses"][0]["node"], "n3");
    assert_eq!(
        scenario.node(0).metric("ringpost_recent_accepted_losses"),
        1
    );

    // The old volume reappears after all.
    scenario.restart_on(&[(2, volume)]);
    scenario.assert_out_until_emptied(&[2], &[0, 1]);
}

#[test]
fn max_absence_accepts_no_loss() {
    let scenario = Scenario::new(3).with("--replicas", "1");
    let mut scenario = scenario.with("--max-absence", "5s").serving(ALL);
    scenario.signal(&[2], Signal::Kill);
    scenario.assert_safe_for(ABANDON_TIME, &[0, 1]);
    assert!(scenario.view(0)["partitions"]["waiting_for"]["n3"].is_u64());

    scenario.start(&[2]);
    scenario.assert_recovers(ALL);
}

/// Stops `n3` early and starts `n2` late. A map from before the disks filled up would consider `n3`
/// in sync, although only `n2` has some of the latest messages.
fn assert_survives_staggered_restart(scenario: &mut Scenario) {
    scenario.stop(&[2]);
    scenario.store(0, &scenario.inboxes);
    scenario.stop(&[0, 1]);
    scenario.start(&[0, 2]);
    scenario.assert_safe_for(TIMEOUT, &[0, 2]);
    scenario.start(&[1]);
    scenario.assert_recovers(ALL);
}

fn failed_disks(scenario: &Scenario) -> usize {
    let view = scenario.view(0);
    let members = list(&view["members"]).iter();
    members.filter(|member| member["disk"] == "failed").count()
}

#[test]
fn disks_that_were_full_during_a_map_change_lose_nothing_in_a_later_restart() {
    let mut scenario = Scenario::new(3).serving(ALL);
    scenario.set_disk_full(ALL, true);
    scenario.signal(&[2], Signal::Stop);
    wait("n3 is absent", || {
        scenario.view(0)["absent"] == json!(["n3"])
    });
    scenario.assert_safe_for(Duration::ZERO, &[0, 1]);
    scenario.signal(&[2], Signal::Continue);
    scenario.assert_safe_for(TIMEOUT, ALL);

    scenario.set_disk_full(ALL, false);
    wait("the disks work again", || failed_disks(&scenario) == 0);
    scenario.assert_recovers(ALL);
    assert_survives_staggered_restart(&mut scenario);
}

/// A small file system that is unmounted on drop.
struct Tmpfs(PathBuf);

impl Tmpfs {
    const BYTES: usize = 64 << 20;

    fn mount(path: PathBuf) -> Result<Self, String> {
        fs::create_dir(&path).expect("the mount point can be created");
        let size = format!("size={}", Self::BYTES);
        let args = ["-t", "tmpfs", "-o", &size, "tmpfs"];
        run(Command::new("mount").args(args).arg(&path))?;
        Ok(Self(path))
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Unmount lazily, because the nodes are still running.
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

#[test]
fn a_full_file_system_rejects_messages_but_has_space_reserved_for_an_election() {
    let mut scenario = Scenario::new(3);
    let disk = match Tmpfs::mount(scenario.cluster.directory.join("disk")) {
        Ok(disk) => disk,
        Err(error) => return skipped(&format!("cannot mount a tmpfs: {error}")),
    };
    for &node in ALL {
        scenario.mount(node, disk.0.join(&scenario.node(node).id));
    }
    scenario.start(ALL);
    scenario.assert_recovers(ALL);

    let ballast = disk.0.join("ballast");
    let error = fs::write(&ballast, vec![1; Tmpfs::BYTES]).expect_err("it does not fit");
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    wait("too few disks work to accept a message", || {
        let rejected = scenario.inboxes.write(scenario.node(0).admin, &all_users());
        rejected == all_users() && failed_disks(&scenario) >= 2
    });
    let coordinator = [scenario.coordinator()];
    let others = except(ALL, &coordinator);
    scenario.signal(&coordinator, Signal::Stop);
    wait("another node is elected", || {
        let elected = scenario
            .cluster
            .index_of(&scenario.view(others[0])["coordinator"]);
        elected.is_some_and(|node| others.contains(&node))
    });
    scenario.signal(&coordinator, Signal::Continue);

    fs::remove_file(ballast).expect("the file exists");
    wait("the disks work again", || failed_disks(&scenario) == 0);
    scenario.assert_recovers(ALL);
    assert_survives_staggered_restart(&mut scenario);
}
