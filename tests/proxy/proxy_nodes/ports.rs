//! A machine with few local ports. It is a network namespace, in which the test runs itself again.

use std::os::unix::net::UnixListener;
use std::process::Command;
use std::{env, fs, process, thread};

use ringpost_testkit::cluster::free_addresses;
use ringpost_testkit::raw_ws::RawWs;
use ringpost_testkit::skipped;

use crate::app::App;
use crate::proxies::{Proxies, assert_echoes};
use crate::reuse::{deliver, relay};

const PORTS: usize = 200;
/// A node keeps a quarter of so few ports for requests.
const STREAMS: usize = PORTS - PORTS / 4;
const INSIDE: &str = "TEST_IS_IN_NAMESPACE";

#[test]
#[ignore = "needs root and iproute2; `just chaos` runs it"]
fn local_ports_limit_the_websockets_of_a_tcp_app_but_not_of_a_unix_one() {
    if env::var_os(INSIDE).is_none() {
        return run_in_namespace();
    }
    let range = format!("40000 {}", 40_000 + PORTS - 1);
    fs::write("/proc/sys/net/ipv4/ip_local_port_range", range).expect("root may set it");
    let mut proxies = Proxies::reserve(2, &[]);
    let path = env::temp_dir().join(format!("ringpost-ports-{}", process::id()));
    let listener = UnixListener::bind(&path).expect("the directory is writable");
    // Ports are counted per destination. The relay alternates between two apps so as not to run
    // out, and leaves the first node's app alone.
    let address = free_addresses(proxies.cluster.ip)[0];
    let spare = App::started("spare", address, proxies.rooms.clone());
    let apps = [proxies.apps[1].address, spare.address];
    let relays = move || {
        let mut all = listener.incoming().zip(apps.into_iter().cycle());
        all.try_for_each(|(incoming, app)| relay(incoming?, app))
    };
    thread::spawn(relays);
    proxies.set_upstream(1, &format!("unix:{}", path.display()));
    let proxies = proxies.started();
    let connect = |entry: usize, key: &str| {
        let address = proxies.node(entry).listen.to_string();
        RawWs::connect(&address, &format!("/?room={key}")).ok()
    };

    let key = proxies.key_of(1);
    let entries = (0..PORTS + 40).map(|number| number % 2);
    let sockets = entries.map(|entry| connect(entry, &key).expect("no port is needed"));
    sockets
        .collect::<Vec<_>>()
        .iter_mut()
        .for_each(assert_echoes);

    let key = proxies.key_of(0);
    let sockets: Vec<_> = (0..PORTS).map_while(|it| connect(it % 2, &key)).collect();
    assert!(sockets.len() <= STREAMS && sockets.len() > PORTS / 4);
    proxies.node(0).wait_for_log("local ports");
    assert_eq!(deliver(&proxies, 0, &key), "n1");
    fs::remove_file(path).expect("the socket exists");
}

fn run_in_namespace() {
    let in_namespace = |script: &str| {
        let mut command = Command::new("unshare");
        command.args([
            "--net",
            "sh",
            "-ec",
            &format!("ip link set lo up; {script}"),
        ]);
        command
    };
    if !in_namespace("").status().is_ok_and(|it| it.success()) {
        return skipped("a network namespace needs root and iproute2");
    }
    let mut test = in_namespace(r#"exec "$0" --ignored ports::"#);
    test.arg(env::current_exe().expect("it has a path"));
    assert!(
        test.env(INSIDE, "1")
            .status()
            .expect("it ran before")
            .success()
    );
}
