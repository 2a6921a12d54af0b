//! Runs a real PostgreSQL server in a temporary directory, and queries it through `psql`.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{ChildStdout, Command, Stdio};

use super::cluster::free_addresses;
use super::{Cluster, KillOnDrop, TIMEOUT, skipped, wait_until};

/// Password of the database user `app`.
pub const PASSWORD: &str = "s3cret-of-the-database";
/// User and group ID of `nobody`. PostgreSQL will not run as root.
const NOBODY: u32 = 65_534;

/// A PostgreSQL server. Dropping it stops the server and deletes its files.
pub struct Postgres {
    pub address: SocketAddr,
    bin_dir: PathBuf,
    directory: PathBuf,
    /// The user to run the server as, if the test is running as root.
    user: Option<u32>,
}

/// Locates the server binaries, in `PATH` or in Debian's versioned directories.
fn bin_dir() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let debian = versions.flatten().map(|version| version.path().join("bin"));
    let mut all = std::env::split_paths(&path).chain(debian);
    all.find(|folder| folder.join("initdb").is_file() && folder.join("psql").is_file())
}

impl Postgres {
    /// Initializes a stopped database on the cluster's IP address. Skips the test if PostgreSQL is
    /// not installed.
    pub fn for_cluster(cluster: &Cluster) -> Option<Self> {
        Self::at(cluster.ip)
    }

    /// Like [`Self::for_cluster`], for a test that has no cluster.
    pub fn at(ip: IpAddr) -> Option<Self> {
        let Some(bin_dir) = bin_dir() else {
            skipped("PostgreSQL is not installed");
            return None;
        };
        let [address, ..] = free_addresses(ip);
        let name = format!("ringpost-postgres-{}-{address}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir(&directory).expect("a new directory");
        let is_root = fs::metadata(&directory).expect("it exists").uid() == 0;
        let user = is_root.then_some(NOBODY);
        chown(&directory, user, user).expect("the directory is ours");
        let server = Self {
            address,
            bin_dir,
            directory,
            user,
        };
        server.write("password", PASSWORD);
        server.run(
            "initdb --username=app --pwfile=password --auth=scram-sha-256 \
             --encoding=UTF8 --no-locale --no-sync",
        );
        server.configure("");
        Some(server)
    }

    /// Writes a file that only the server can read. Settings can refer to it as `../NAME`.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.directory.join(name);
        fs::write(&path, text).expect("the file can be written");
        fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("the file is ours");
        chown(&path, self.user, self.user).expect("the file is ours");
    }

    /// Sets extra `postgresql.conf` lines for the next start.
    pub fn configure(&self, lines: &str) {
        let ip = self.address.ip();
        let port = self.address.port();
        let base =
            format!("listen_addresses = '{ip}'\nport = {port}\nunix_socket_directories = ''");
        self.write("data/postgresql.auto.conf", &format!("{base}\n{lines}\n"));
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(self.bin_dir.join(words.next().expect("a program")));
        command.args(words).current_dir(&self.directory);
        command.env("PGDATA", "data").env("LC_ALL", "C");
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command
    }

    /// Runs one of PostgreSQL's programs, such as `pg_dump`, which must succeed.
    #[track_caller]
    pub fn run(&self, line: &str) {
        let output = self.command(line).output().expect("the command starts");
        assert!(output.status.success(), "{output:?}\n{}", self.log());
    }

    /// Returns the server's log, which is empty until the first start.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.directory.join("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Starts the server and waits until it accepts connections.
    pub fn start(&self) {
        self.run("pg_ctl start --wait --timeout=180 --log=log");
    }

    /// Stops the server without a checkpoint, forcing crash recovery at the next start.
    pub fn crash(&self) {
        self.run("pg_ctl stop --wait --mode=immediate");
    }

    /// Takes a base backup, which stands for a standby that stops replicating at this point.
    pub fn take_base_backup(&self) {
        let url = self.url();
        self.run(&format!(
            "pg_basebackup --no-sync --checkpoint=fast --pgdata=copy --dbname={url}"
        ));
    }

    /// Crashes the server, and starts the base backup in its place as a standby.
    pub fn restore_base_backup(&self) {
        self.crash();
        let data = self.directory.join("data");
        fs::remove_dir_all(&data).expect("the files are ours");
        fs::rename(self.directory.join("copy"), data).expect("a base backup exists");
        self.write("data/standby.signal", "");
        self.start();
    }

    /// Promotes the standby to primary.
    pub fn promote(&self) {
        self.run("pg_ctl promote --wait --timeout=180");
    }

    /// Starts `pgbouncer` in transaction mode with a single server connection, and returns the
    /// process and its URL. Skips the test if it is not installed.
    pub fn pooler(&self) -> Option<(KillOnDrop, String)> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let directories = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
        let mut candidates = directories.map(|directory| directory.join("pgbouncer"));
        let Some(program) = candidates.find(|program| program.is_file()) else {
            skipped("PgBouncer is not installed");
            return None;
        };
        let ip = self.address.ip();
        let server_port = self.address.port();
        let [address, ..] = free_addresses(ip);
        let settings = format!(
            "[databases]\npostgres = host={ip} port={server_port} user=app password={PASSWORD}\n\
             [pgbouncer]\nlisten_addr = {ip}\nlisten_port = {}\nunix_socket_dir =\n\
             auth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n",
            address.port()
        );
        self.write("pooler.ini", &settings);
        let mut command = self.command(&format!("{} --quiet pooler.ini", program.display()));
        let pooler = KillOnDrop(command.spawn().expect("the pooler starts"));
        wait_until(TIMEOUT, "the pooler listens", || {
            TcpStream::connect(address).is_ok()
        });
        Some((pooler, format!("postgres://app@{address}/postgres")))
    }

    /// Returns the connection URL, without query parameters.
    pub fn url(&self) -> String {
        format!("postgres://app:{PASSWORD}@{}/postgres", self.address)
    }

    /// Configures the cluster to use this database with `--outbox`.
    pub fn as_outbox_of(&self, cluster: Cluster, sslmode: &str) -> Cluster {
        self.as_database_of(cluster, sslmode).with(&["--outbox"])
    }

    /// Configures the cluster to connect to this database.
    pub fn as_database_of(&self, cluster: Cluster, sslmode: &str) -> Cluster {
        with_url(cluster, &format!("{}?sslmode={sslmode}", self.url()))
    }

    /// Opens a session with a 60 s statement timeout. It never loses a deadlock with a node, even
    /// if the machine is too slow for the node's lock timeout to come first.
    pub fn session(&self) -> Psql {
        let mut session = self.session_at(&self.url());
        session.run("SET statement_timeout = '60s'; SET deadlock_timeout = '60s'");
        session
    }

    /// Returns whether `psql` can log in with this URL.
    pub fn accepts(&self, url: &str) -> bool {
        let mut command = Command::new(self.bin_dir.join("psql"));
        let output = command.args(["-Xw", "--command=SELECT", url]).output();
        output.expect("psql starts").status.success()
    }

    /// Opens a session at the given URL, with default settings.
    pub fn session_at(&self, url: &str) -> Psql {
        let mut command = Command::new(self.bin_dir.join("psql"));
        command.args(["-XAtq", "--set=ON_ERROR_STOP=1", url]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = KillOnDrop(child.expect("psql starts"));
        let output = BufReader::new(process.0.stdout.take().expect("a pipe"));
        Psql { process, output }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // The server may already be stopped.
        let _ = self.command("pg_ctl stop --wait --mode=immediate").output();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Configures the cluster to connect to the database at `url`.
pub fn with_url(cluster: Cluster, url: &str) -> Cluster {
    let file = cluster.directory.join("postgres-url");
    fs::write(&file, format!("{url}\n")).expect("the file can be written");
    cluster.with(&["--postgres-url-file", &file.display().to_string()])
}

/// A `psql` session.
pub struct Psql {
    process: KillOnDrop,
    output: BufReader<ChildStdout>,
}

impl Psql {
    /// Runs statements that must succeed. Returns the rows, with columns separated by `|`.
    #[track_caller]
    pub fn run(&mut self, statements: &str) -> Vec<String> {
        const END: &str = "end-of-rows";
        let input = self.process.0.stdin.as_mut().expect("a pipe");
        let lines = format!("{statements};\n\\echo {END}\n");
        input.write_all(lines.as_bytes()).expect("psql is running");
        let mut rows = Vec::new();
        for row in (&mut self.output).lines().map_while(Result::ok) {
            if row == END {
                return rows;
            }
            rows.push(row);
        }
        panic!("psql exited during: {statements}");
    }

    /// Waits until a statement returns exactly `rows`.
    #[track_caller]
    pub fn wait_for(&mut self, statement: &str, rows: &[&str]) {
        let mut found = Vec::new();
        super::wait::within(6 * TIMEOUT, || {
            found = self.run(statement);
            found == rows
        });
        assert_eq!(found, rows);
    }

    /// Inserts a row into the outbox.
    #[track_caller]
    pub fn insert(&mut self, message: impl std::fmt::Display) {
        self.run(&format!(
            "INSERT INTO ringpost_outbox (message) VALUES ($text${message}$text$)"
        ));
    }

    /// Waits until the outbox is empty.
    #[track_caller]
    pub fn wait_sent(&mut self) {
        let remaining = "SELECT id FROM ringpost_outbox \
                         UNION ALL SELECT id FROM ringpost_outbox_waiting LIMIT 1";
        wait_until(6 * TIMEOUT, "the outbox is empty", || {
            self.run(remaining).is_empty()
        });
    }
}

/// Waits until a running node is the outbox relay, and returns its index.
#[track_caller]
pub fn relay_of(cluster: &Cluster) -> usize {
    let mut relay = None;
    wait_until(3 * TIMEOUT, "a node relays the outbox", || {
        let mut nodes = cluster.nodes.iter();
        relay = nodes.position(|node| {
            node.is_started() && node.metric("ringpost_postgres_outbox_relay") == 1
        });
        relay.is_some()
    });
    relay.expect("a relay was found")
}

/// Starts a database and a cluster that relays its outbox. Skips the test if PostgreSQL is not
/// installed.
pub fn with_outbox(count: usize, args: &[&str]) -> Option<(Cluster, Postgres)> {
    let cluster = Cluster::reserve(count).with(args);
    let database = Postgres::for_cluster(&cluster)?;
    database.start();
    let cluster = database.as_outbox_of(cluster, "disable").started();
    relay_of(&cluster);
    Some((cluster, database))
}

/// Starts a database, and then the cluster with `--archive`. Skips the test if PostgreSQL is not
/// installed.
pub fn with_archive(cluster: Cluster) -> Option<(Cluster, Postgres)> {
    let database = Postgres::for_cluster(&cluster)?;
    database.start();
    let cluster = database
        .as_database_of(cluster.with(&["--archive"]), "disable")
        .started();
    wait_archive_state(&cluster, "ok");
    // Rooms in a partition that has not synced yet would be unreachable during an outage.
    let total = cluster.nodes[0].get_admin("/v1/cluster").json()["partitions"]["total"].to_string();
    let synced = "SELECT count(*) FROM ringpost_partitions WHERE generation > 0";
    database.session().wait_for(synced, &[&total]);
    Some((cluster, database))
}

/// Waits until every running node reports this `state` for its archive.
#[track_caller]
pub fn wait_archive_state(cluster: &Cluster, state: &str) {
    wait_until(6 * TIMEOUT, &format!("the archive is {state}"), || {
        let mut nodes = cluster.running();
        nodes.all(|node| node.get_admin("/v1/cluster").json()["archive"]["state"] == state)
    });
}

/// Waits until every running node has flushed its events to the archive.
#[track_caller]
pub fn wait_archived(cluster: &Cluster) {
    let mut was_empty = false;
    wait_until(6 * TIMEOUT, "the archive has caught up", || {
        let is_empty = cluster
            .running()
            .all(|node| node.metric_f64("ringpost_archive_lag_seconds") <= 0.0);
        // Require two readings in a row, because an event reports no lag during its first
        // millisecond.
        std::mem::replace(&mut was_empty, is_empty) && is_empty
    });
}
