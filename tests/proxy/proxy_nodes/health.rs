//! How a node finds out whether its app answers, without `--health-path`.

use std::net::TcpListener;
use std::thread;

use ringpost_testkit::{TIMEOUT, holds_for, scaled, wait_until};

use crate::pod_app::ANSWERS_ROOT;
use crate::pods::Pods;
use crate::proxies::{Proxies, SECOND, assert_echoes, wait_for_status};

/// The cases run together, because two of them wait for the 12 s after which a probe is due.
#[test]
fn an_app_is_healthy_if_it_answers_and_is_probed_only_when_it_is_silent() {
    let (pods, proxies) = (Pods::reserve(1, &[]), || Proxies::reserve(2, &[]));
    let (first, second) = (proxies(), proxies());
    thread::scope(|scope| {
        scope.spawn(|| a_server_that_ignores_the_root_is_probed_without_host(pods));
        scope.spawn(|| real_responses_replace_probes(first));
        scope.spawn(|| a_forwarder_that_accepts_and_closes_is_no_app(second));
    });
}

fn a_server_that_ignores_the_root_is_probed_without_host(pods: Pods) {
    let pods = pods.with(ANSWERS_ROOT, "false").started();
    let counts = || ["probe", "hostless probe"].map(|it| pods.events(0, it).len());
    assert_eq!(counts(), [1, 1]);
    wait_until(scaled(2 * TIMEOUT), "the next probe arrives", || {
        counts() != [1, 1]
    });
    assert_eq!(counts(), [1, 2]);
    assert_eq!(pods.node(0).metric("ringpost_proxy_app_up"), 1);
    assert_echoes(&mut pods.websocket(0, "a", 0));
}

fn real_responses_replace_probes(proxies: Proxies) {
    let proxies = proxies.started();
    let probes = |index: usize| proxies.apps[index].state().probes;
    let [busy, idle] = [0, 1].map(probes);
    holds_for(14 * SECOND, "the busy app gets no probe", || {
        proxies.node(0).get("/").text() == "n1" && probes(0) == busy
    });
    wait_until(scaled(TIMEOUT), "the idle app gets one", || {
        probes(1) > idle
    });
    proxies.wait_ring(&[0, 1]);
}

fn a_forwarder_that_accepts_and_closes_is_no_app(mut proxies: Proxies) {
    let forwarder = TcpListener::bind((proxies.cluster.ip, 0)).expect("a free port");
    let address = forwarder.local_addr().expect("it is bound");
    thread::spawn(move || forwarder.incoming().for_each(drop));
    proxies.set_upstream(1, &address.to_string());
    proxies.cluster.start_in_order(&[0, 1]);
    proxies.wait_ring(&[0]);
    wait_for_status(proxies.node(0), "n2 is not in the ring: its app is down");
    for key in 0..10 {
        assert_eq!(proxies.request(1, &key.to_string()).response().body, "n1");
    }
}
