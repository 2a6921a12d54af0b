"""Individual measurements. Each takes a fresh cluster and the options, and returns a dict that includes `faults`."""

import time

from . import BenchError, machine

# Divides evenly among 3, 6 and 12 nodes.
SENDERS = 96
BROADCAST_WINDOW = 8
FAILOVER_USERS = 1200


def full_load(cluster, options):
    return traffic(cluster, options, "direct", senders=SENDERS, window=options.window)


def steady_load(cluster, options):
    return traffic(cluster, options, "direct", senders=SENDERS, rate=options.rate)


def broadcast(cluster, options):
    return traffic(cluster, options, "broadcast", receivers=options.receivers, window=BROADCAST_WINDOW)


def traffic(cluster, options, workload, **load):
    """Runs a workload with the generator options in `load`, and samples its cost."""
    times = {"warmup_ms": round(options.warmup * 1000), "measure_ms": round(options.seconds * 1000)}
    generator = cluster.start_generator(workload, **times, **load)
    return sample_traffic(cluster, generator, options)


def sample_traffic(cluster, generator, options):
    def counters_at(stage, after_seconds):
        return {
            "delivered": generator.reach(stage, after_seconds)["delivered"],
            "seconds": time.monotonic(),
            "servers": cluster.cpu_seconds(),
            "generator": sum(machine.cpu_seconds(each.process.pid) for each in cluster.generators),
            "machine": machine.busy_seconds(),
        }

    start, end = counters_at("warm", options.warmup), counters_at("measured", options.seconds)
    used = {name: end[name] - start[name] for name in start}
    if not used["delivered"]:
        raise BenchError("no message arrived during the measurement")
    return generator.reach("finished") | {
        "cpu_us": used["servers"] / used["delivered"] * 1e6,
        "per_second": used["delivered"] / used["seconds"],
        "other_load": max(0, used["machine"] - used["servers"] - used["generator"]) / used["seconds"],
    }


def idle_connections(cluster, options):
    cpu_before = cluster.cpu_seconds()
    generator = cluster.start_generator("idle", users=options.connections)
    generator.reach("connected")
    cpu_seconds = cluster.cpu_seconds() - cpu_before
    time.sleep(options.seconds)
    # Report the total rather than the growth, because connections reuse memory left over from
    # startup.
    memory = cluster.resident_bytes()
    generator.proceed()
    return generator.reach("finished") | {
        "mib": memory / 2**20,
        "cpu_us": cpu_seconds / options.connections * 1e6,
    }


def cpu_percent(cluster, seconds):
    """Samples the servers' combined CPU usage for `seconds`, as a percentage of one core."""
    start, before = time.monotonic(), cluster.cpu_seconds()
    time.sleep(seconds)
    return (cluster.cpu_seconds() - before) / (time.monotonic() - start) * 100


def failover(cluster, options):
    """Measures failover time, and also the startup and idle costs before any clients connect."""
    figures = {"start_seconds": cluster.cpu_seconds() / len(cluster.nodes)}
    time.sleep(options.warmup)
    figures["idle_percent"] = cpu_percent(cluster, options.seconds) / len(cluster.nodes)
    figures["idle_mib"] = cluster.resident_bytes() / len(cluster.nodes) / 2**20
    generator = cluster.start_generator("failover", users=FAILOVER_USERS)
    generator.reach("connected")
    killed = time.monotonic()
    cluster.servers[-1].kill()
    cluster.servers[-1].wait()
    generator.proceed()
    generator.reach("recovered")
    figures["seconds"] = time.monotonic() - killed
    return generator.reach("finished") | figures
