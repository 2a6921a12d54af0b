//! A real PostgreSQL in a temporary directory, and sessions of its own client `psql`.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{ChildStdout, Command, Stdio};

use super::cluster::free_addresses;
use super::{Cluster, Killed, PATIENCE, skipped, wait_until};

/// The password of the user `app`.
pub const PASSWORD: &str = "s3cret-of-the-database";
/// The user and the group `nobody`. PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

/// A server. Dropping it ends the server and removes its files.
pub struct Postgres {
    pub address: SocketAddr,
    programs: PathBuf,
    directory: PathBuf,
    /// The user that runs the server, if the test runs as root.
    user: Option<u32>,
}

/// Returns the directory with the server's programs: one in `PATH`, or Debian's.
fn programs() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let of_debian = versions.flatten().map(|version| version.path().join("bin"));
    let mut all = std::env::split_paths(&path).chain(of_debian);
    all.find(|folder| folder.join("initdb").is_file() && folder.join("psql").is_file())
}

impl Postgres {
    /// Creates a database at the address of a cluster, and does not start it. Without PostgreSQL the test is skipped.
    pub fn beside(cluster: &Cluster) -> Option<Self> {
        let Some(programs) = programs() else {
            skipped("PostgreSQL is not installed");
            return None;
        };
        let [address, ..] = free_addresses(cluster.ip);
        let name = format!("ringpost-postgres-{}-{address}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir(&directory).expect("a new directory");
        let is_root = fs::metadata(&directory).expect("it exists").uid() == 0;
        let user = is_root.then_some(NOBODY);
        chown(&directory, user, user).expect("the directory is ours");
        let server = Self {
            address,
            programs,
            directory,
            user,
        };
        server.write("password", PASSWORD);
        server.run("initdb --username=app --pwfile=password --auth=scram-sha-256 --encoding=UTF8 --no-locale --no-sync");
        server.configure("");
        Some(server)
    }

    /// Writes a file that only the server can read. Its settings find it as `../NAME`.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.directory.join(name);
        fs::write(&path, text).expect("the file can be written");
        fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("the file is ours");
        chown(&path, self.user, self.user).expect("the file is ours");
    }

    /// Sets lines of `postgresql.conf` for the next start.
    pub fn configure(&self, lines: &str) {
        let (ip, port) = (self.address.ip(), self.address.port());
        let own = format!("listen_addresses = '{ip}'\nport = {port}\nunix_socket_directories = ''");
        self.write("data/postgresql.auto.conf", &format!("{own}\n{lines}\n"));
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(self.programs.join(words.next().expect("a program")));
        command.args(words).current_dir(&self.directory);
        command.env("PGDATA", "data").env("LC_ALL", "C");
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        command
    }

    #[track_caller]
    fn run(&self, line: &str) {
        let output = self.command(line).output().expect("the program starts");
        let log = fs::read_to_string(self.directory.join("log"));
        assert!(output.status.success(), "{output:?}\n{log:?}");
    }

    /// Starts the server, and waits until it takes connections.
    pub fn start(&self) {
        self.run("pg_ctl start --wait --timeout=180 --log=log");
    }

    /// Ends the server without a checkpoint, so that it has to recover.
    pub fn crash(&self) {
        self.run("pg_ctl stop --wait --mode=immediate");
    }

    /// Copies the files of the running server, as a standby has them that lags from now on.
    pub fn take_copy(&self) {
        let url = self.url();
        self.run(&format!(
            "pg_basebackup --no-sync --checkpoint=fast --pgdata=copy --dbname={url}"
        ));
    }

    /// Ends the server, and starts its copy as a standby in its place.
    pub fn fall_back_to_copy(&self) {
        self.crash();
        let data = self.directory.join("data");
        fs::remove_dir_all(&data).expect("the files are ours");
        fs::rename(self.directory.join("copy"), data).expect("there is a copy");
        self.write("data/standby.signal", "");
        self.start();
    }

    /// Makes a standby the primary.
    pub fn promote(&self) {
        self.run("pg_ctl promote --wait --timeout=180");
    }

    /// Starts a pooler in transaction mode with one session of the server. Returns it and its URL. Without `pgbouncer` the test
    /// is skipped.
    pub fn pooler(&self) -> Option<(Killed, String)> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let directories = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
        let mut programs = directories.map(|directory| directory.join("pgbouncer"));
        let Some(program) = programs.find(|program| program.is_file()) else {
            skipped("PgBouncer is not installed");
            return None;
        };
        let (ip, server_port) = (self.address.ip(), self.address.port());
        let [address, ..] = free_addresses(ip);
        let settings = format!(
            "[databases]\npostgres = host={ip} port={server_port} user=app password={PASSWORD}\n[pgbouncer]\nlisten_addr = {ip}\n\
             listen_port = {}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n",
            address.port()
        );
        self.write("pooler.ini", &settings);
        let mut command = self.command(&format!("{} --quiet pooler.ini", program.display()));
        let pooler = Killed(command.spawn().expect("the pooler starts"));
        wait_until(PATIENCE, "the pooler listens", || {
            TcpStream::connect(address).is_ok()
        });
        Some((pooler, format!("postgres://app@{address}/postgres")))
    }

    /// Returns the URL of the database, without parameters.
    pub fn url(&self) -> String {
        format!("postgres://app:{PASSWORD}@{}/postgres", self.address)
    }

    /// Gives the nodes of a cluster this database for `--outbox`.
    pub fn as_outbox_of(&self, cluster: Cluster, sslmode: &str) -> Cluster {
        self.as_database_of(cluster, sslmode).with(&["--outbox"])
    }

    /// Gives the nodes of a cluster the URL of this database.
    pub fn as_database_of(&self, cluster: Cluster, sslmode: &str) -> Cluster {
        with_url(cluster, &format!("{}?sslmode={sslmode}", self.url()))
    }

    /// Opens a session.
    pub fn session(&self) -> Psql {
        let mut session = self.session_at(&self.url());
        session.run("SET statement_timeout = '60s'");
        session
    }

    /// Opens a session with another URL, and sets nothing in it.
    pub fn session_at(&self, url: &str) -> Psql {
        let mut command = Command::new(self.programs.join("psql"));
        command.args(["-XAtq", "--set=ON_ERROR_STOP=1", url]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut process = Killed(child.expect("psql starts"));
        let output = BufReader::new(process.0.stdout.take().expect("a pipe"));
        Psql { process, output }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // The server may have ended already.
        let _ = self.command("pg_ctl stop --wait --mode=immediate").output();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Gives the nodes of a cluster the URL of a database.
pub fn with_url(cluster: Cluster, url: &str) -> Cluster {
    let file = cluster.directory.join("postgres-url");
    fs::write(&file, format!("{url}\n")).expect("the file can be written");
    cluster.with(&["--postgres-url-file", &file.display().to_string()])
}

/// A session with the database.
pub struct Psql {
    process: Killed,
    output: BufReader<ChildStdout>,
}

impl Psql {
    /// Runs statements, which must succeed. Returns their rows, with `|` between the columns.
    #[track_caller]
    pub fn run(&mut self, statements: &str) -> Vec<String> {
        const END: &str = "end-of-rows";
        let input = self.process.0.stdin.as_mut().expect("a pipe");
        let lines = format!("{statements};\n\\echo {END}\n");
        input.write_all(lines.as_bytes()).expect("psql runs");
        let mut rows = Vec::new();
        for row in (&mut self.output).lines().map_while(Result::ok) {
            if row == END {
                return rows;
            }
            rows.push(row);
        }
        panic!("psql has ended at: {statements}");
    }

    /// Waits until a statement returns these rows.
    #[track_caller]
    pub fn wait_for(&mut self, statement: &str, rows: &[&str]) {
        super::wait::within(6 * PATIENCE, || self.run(statement) == rows);
        assert_eq!(self.run(statement), rows);
    }

    /// Inserts a row into the outbox.
    #[track_caller]
    pub fn insert(&mut self, message: impl std::fmt::Display) {
        self.run(&format!(
            "INSERT INTO ringpost_outbox (message) VALUES ($text${message}$text$)"
        ));
    }

    /// Waits until no message of the outbox is left to be sent.
    #[track_caller]
    pub fn wait_sent(&mut self) {
        let left = "SELECT id FROM ringpost_outbox UNION ALL SELECT id FROM ringpost_outbox_waiting LIMIT 1";
        wait_until(6 * PATIENCE, "the outbox is empty", || {
            self.run(left).is_empty()
        });
    }
}

/// Waits until one of the running nodes sends the outbox, and returns its index.
#[track_caller]
pub fn relay_of(cluster: &Cluster) -> usize {
    let mut relay = None;
    wait_until(3 * PATIENCE, "a node sends the outbox", || {
        let mut nodes = cluster.nodes.iter();
        relay = nodes.position(|node| {
            node.is_started() && node.metric("ringpost_postgres_outbox_relay") == 1
        });
        relay.is_some()
    });
    relay.expect("the wait has ended")
}

/// Starts a database, and nodes that send its outbox. Without PostgreSQL the test is skipped.
pub fn with_outbox(count: usize, args: &[&str]) -> Option<(Cluster, Postgres)> {
    let cluster = Cluster::reserve(count).with(args);
    let database = Postgres::beside(&cluster)?;
    database.start();
    let cluster = database.as_outbox_of(cluster, "disable").started();
    relay_of(&cluster);
    Some((cluster, database))
}

/// Starts a database, and the nodes of a cluster with `--archive`. Without PostgreSQL the test is skipped.
pub fn with_archive(cluster: Cluster) -> Option<(Cluster, Postgres)> {
    let database = Postgres::beside(&cluster)?;
    database.start();
    let cluster = database
        .as_database_of(cluster.with(&["--archive"]), "disable")
        .started();
    database
        .session()
        .wait_for("SELECT to_regclass('ringpost_messages') IS NULL", &["f"]);
    Some((cluster, database))
}

/// Waits until no running node has an event for the archive.
#[track_caller]
pub fn wait_archived(cluster: &Cluster) {
    let mut was_empty = false;
    wait_until(6 * PATIENCE, "the archive has everything", || {
        let is_empty = cluster
            .running()
            .all(|node| node.reading("ringpost_archive_lag_seconds") <= 0.0);
        // An event has no lag in its first millisecond.
        std::mem::replace(&mut was_empty, is_empty) && is_empty
    });
}
