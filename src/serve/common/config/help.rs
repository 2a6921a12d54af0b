//! What `ringpost serve` adds to the help of the settings that every kind of node has.

use clap::Arg;

/// Pairs of a setting's ID and the paragraphs to append to its long help.
const NOTES: &[(&str, &str)] = &[
    (
        "seeds",
        "A node with no seeds and no data starts a new cluster. If the nodes have data \
         directories, the first bootstrap waits for all seeds.",
    ),
    (
        "advertise_url",
        "Clients are redirected to this URL. It is required if `--listen` is a wildcard address \
         (`0.0.0.0` or `[::]`), or if clients reach the node through a proxy or under another \
         name, unless you set `--redirect never`. Several nodes may advertise the same URL.\n\n\
         Redirects append `/ws` to the URL. If it has a path, as in `wss://ws.example.com/n1`, the \
         node also serves requests under that path, so a proxy does not need to strip it.",
    ),
    (
        "threads",
        "If an application embeds the node with a handler, clients are served on the application's \
         threads instead.",
    ),
    (
        "api_keys_file",
        "Required unless `--admin-listen` is a loopback address.",
    ),
    (
        "tls_cert",
        "Set `--advertise-url` to `wss://NAME:PORT`, with a name that the certificate covers.",
    ),
    (
        "trusted_proxies",
        "A proxy can also use the PROXY protocol (version 1 or 2). Handlers see the reported \
         address.",
    ),
    (
        "handshake_timeout",
        "Slower connections are dropped and counted in `ringpost_handshakes_rejected_total`. The \
         timeout also limits how long a client waits for its `welcome` before it is closed with \
         1013. A connection that has become neither a WebSocket nor an HTTP stream after six times \
         this period is closed.",
    ),
    (
        "max_header_bytes",
        "Larger requests are rejected with 431 and counted in `ringpost_handshakes_rejected_total`.",
    ),
    (
        "max_connections",
        "Under a memory limit, as in a container, `ringpost serve` defaults to 16384 per GiB.\n\n\
         Excess connections are rejected with 503 and counted in \
         `ringpost_connections_over_limit_total`. While more than 1,000 rejections are in \
         progress, further connections are closed without a response.",
    ),
    (
        "max_connections_per_address",
        "Excess connections are rejected with 429 (1013 in `frame` mode) and counted in \
         `ringpost_connections_over_address_limit_total`. See also `--exempt-networks`.",
    ),
    (
        "handshake_rate",
        "Lookups count as handshakes. Excess requests are rejected with 429 (1013 in `frame` mode) \
         and counted in `ringpost_handshakes_over_rate_total`. With `--tls-cert`, connections \
         beyond twice this rate are closed before the TLS handshake.",
    ),
];

/// Appends a setting's note, if it has one, to its long help.
pub(super) fn extend(arg: Arg) -> Arg {
    let note = NOTES.iter().find(|(id, _)| arg.get_id() == id);
    match note.zip(arg.get_long_help().or(arg.get_help())) {
        Some(((_, note), help)) => {
            let help = format!("{help}\n\n{note}");
            arg.long_help(help)
        }
        None => arg,
    }
}
