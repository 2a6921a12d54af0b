//! Empty, late, stale and full data directories, and the commands that give one up.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use ringpost_testkit::{PATIENCE, Signal, skipped};
use serde_json::json;

use crate::ledger::all_users;
use crate::rig::{GIVE_UP, Rig, except, list, ringpost, run, wait};

const ALL: &[usize] = &[0, 1, 2];

/// Runs the destructive command that `status` offers at `n1`, once it contains `expected`.
#[track_caller]
fn follow_status(rig: &Rig, expected: &str) {
    let line = rig.wait_status(0, "or", expected);
    rig.wait_status(0, "help", "");
    rig.wait_status(0, "loses", "");
    let (_, args) = line.rsplit_once("ringpost ").expect("a command");
    ringpost(args).expect("the suggested command succeeds");
}

#[test]
fn one_empty_directory_is_refilled_without_an_operator() {
    let mut rig = Rig::new(3).serving(ALL);
    for &node in ALL {
        rig.signal(&[node], Signal::Kill);
        rig.mount_empty(node);
        rig.start(&[node]);
        rig.assert_recovers(ALL);
    }
    let removal = rig.command(0, "remove --accept-loss n3");
    removal.expect_err("there is no loss to accept");
    rig.assert_recovers(ALL);
}

#[test]
fn two_volumes_that_are_mounted_late_lose_nothing() {
    let mut rig = Rig::new(3).serving(ALL);
    rig.stop(ALL);
    let volumes = [1, 2].map(|node| (node, rig.mount_empty(node)));
    rig.start(ALL);
    rig.assert_safe_for(GIVE_UP, ALL);
    assert!(!ALL.iter().any(|&node| rig.is_ready(node)));

    rig.restart_on(&volumes);
    rig.assert_recovers(ALL);
}

#[test]
fn two_stale_copies_do_not_replace_the_current_directories() {
    let mut rig = Rig::new(3).serving(ALL);
    let copies = [1, 2].map(|node| (node, rig.copy_directory(node)));
    rig.assert_recovers(ALL);
    rig.signal(ALL, Signal::Kill);
    let volumes = copies.map(|(node, copy)| (node, rig.mount(node, copy)));
    rig.start(ALL);
    rig.assert_safe_for(GIVE_UP, ALL);

    rig.restart_on(&volumes);
    rig.assert_recovers(ALL);
}

#[test]
fn force_gives_up_the_old_directories_and_keeps_the_running_nodes() {
    let mut rig = Rig::new(3).serving(ALL);
    rig.signal(&[1, 2], Signal::Kill);
    rig.mount_empty(1);
    rig.mount_empty(2);
    rig.start(&[1, 2]);
    follow_status(&rig, "remove --force n2 n3");
    rig.accept_loss(&[0]);
    rig.assert_recovers(ALL);
    rig.wait_status(0, "loss", "n2");
}

#[test]
fn a_majority_that_was_forced_out_by_mistake_keeps_its_data() {
    let mut rig = Rig::new(3).serving(ALL);
    rig.signal(&[1, 2], Signal::Kill);
    follow_status(&rig, "remove --force n2 n3");
    rig.start(&[1, 2]);
    rig.assert_out_until_emptied(&[1, 2], &[0]);
}

#[test]
fn the_last_replica_is_awaited_until_its_loss_is_accepted() {
    let mut rig = Rig::new(3).with("--replicas", "1").serving(ALL);
    rig.signal(&[2], Signal::Kill);
    let volume = rig.mount_empty(2);
    rig.start(&[2]);
    rig.assert_safe_for(GIVE_UP, ALL);
    assert_eq!(rig.ledger.audit(rig.node(0)), rig.users_on(&[2]));
    assert_eq!(rig.view(0)["missing_directories"], json!(["n3"]));
    assert_eq!(rig.node(0).metric("ringpost_missing_directories"), 1);

    follow_status(&rig, "remove --accept-loss n3");
    rig.wait_settled(ALL);
    assert_eq!(rig.view(0)["accepted_losses"][0]["node"], "n3");
    assert_eq!(rig.node(0).metric("ringpost_recent_accepted_losses"), 1);

    // The old volume turns up after all.
    rig.restart_on(&[(2, volume)]);
    rig.assert_out_until_emptied(&[2], &[0, 1]);
}

#[test]
fn max_absence_accepts_no_loss() {
    let rig = Rig::new(3).with("--replicas", "1");
    let mut rig = rig.with("--max-absence", "5s").serving(ALL);
    rig.signal(&[2], Signal::Kill);
    rig.assert_safe_for(GIVE_UP, &[0, 1]);
    assert!(rig.view(0)["partitions"]["waiting_for"]["n3"].is_u64());

    rig.start(&[2]);
    rig.assert_recovers(ALL);
}

/// Stops `n3` early and starts `n2` late. A map from before the disks filled up would consider `n3`
/// in sync, although only `n2` has some of the latest messages.
fn assert_survives_staggered_restart(rig: &mut Rig) {
    rig.stop(&[2]);
    rig.store(0, &rig.ledger);
    rig.stop(&[0, 1]);
    rig.start(&[0, 2]);
    rig.assert_safe_for(PATIENCE, &[0, 2]);
    rig.start(&[1]);
    rig.assert_recovers(ALL);
}

fn failed_disks(rig: &Rig) -> usize {
    let view = rig.view(0);
    let members = list(&view["members"]).iter();
    members.filter(|member| member["disk"] == "failed").count()
}

#[test]
fn disks_that_were_full_during_a_map_change_lose_nothing_in_a_later_restart() {
    let mut rig = Rig::new(3).with("--sync", "100ms").serving(ALL);
    rig.set_disk_full(ALL, true);
    rig.signal(&[2], Signal::Stop);
    wait("n3 is absent", || rig.view(0)["absent"] == json!(["n3"]));
    rig.assert_safe_for(Duration::ZERO, &[0, 1]);
    rig.signal(&[2], Signal::Continue);
    rig.assert_safe_for(PATIENCE, ALL);

    rig.set_disk_full(ALL, false);
    wait("the disks work again", || failed_disks(&rig) == 0);
    rig.assert_recovers(ALL);
    assert_survives_staggered_restart(&mut rig);
}

/// A small file system, which is unmounted on drop.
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
        // Lazily, because the nodes are still running.
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

#[test]
fn reserved_space_allows_a_failover_on_a_full_file_system() {
    let mut rig = Rig::new(3).with("--sync", "100ms");
    let disk = match Tmpfs::mount(rig.cluster.directory.join("disk")) {
        Ok(disk) => disk,
        Err(error) => return skipped(&format!("cannot mount a tmpfs: {error}")),
    };
    for &node in ALL {
        rig.mount(node, disk.0.join(&rig.node(node).id));
    }
    rig.start(ALL);
    rig.assert_recovers(ALL);

    let ballast = disk.0.join("ballast");
    let error = fs::write(&ballast, vec![1; Tmpfs::BYTES]).expect_err("it does not fit");
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    wait("all disks are reported as failed", || {
        rig.store(0, &rig.ledger);
        failed_disks(&rig) == 3
    });
    rig.wait_status(0, "disk", "n2");
    let coordinator = [rig.coordinator()];
    rig.signal(&coordinator, Signal::Stop);
    rig.assert_live(&except(ALL, &coordinator), &[], &all_users());
    rig.signal(&coordinator, Signal::Continue);

    fs::remove_file(ballast).expect("the file exists");
    wait("the disks work again", || failed_disks(&rig) == 0);
    rig.assert_recovers(ALL);
    assert_survives_staggered_restart(&mut rig);
}
