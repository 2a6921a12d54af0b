//! Opens a page in headless Chromium and captures its console output.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use ringpost_testkit::cluster::log_directory;

/// Returns the path to Chromium, if it is installed.
pub fn chromium() -> Option<PathBuf> {
    if let Ok(configured) = std::env::var("RINGPOST_CHROMIUM") {
        return Some(PathBuf::from(configured));
    }
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let folders = std::env::split_paths(&std::env::var_os("PATH")?).collect::<Vec<_>>();
    let all = folders
        .iter()
        .flat_map(|folder| names.iter().map(|name| folder.join(name)));
    all.into_iter().find(|path| path.is_file())
}

/// A page that is open in its own Chromium process.
pub struct Page {
    process: Child,
    log: PathBuf,
    directory: PathBuf,
}

impl Page {
    /// Serves `files` on `ip` and opens `index.html`.
    pub fn open(chromium: &Path, ip: IpAddr, files: &[(&str, PathBuf)], query: &str) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let at = listener.local_addr().expect("an address");
        let read = |(name, path): &(&str, PathBuf)| {
            (
                format!("/{name}"),
                fs::read_to_string(path).expect("the file exists"),
            )
        };
        let files: Vec<_> = files.iter().map(read).collect();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // The browser may close a connection at any time.
                let _ = serve_file(stream, &files);
            }
        });
        let directory = log_directory();
        let log = directory.join("browser.log");
        let mut command = Command::new(chromium);
        command.args([
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--no-first-run",
            // The nodes and proxies use certificates issued by the test.
            "--ignore-certificate-errors",
        ]);
        command.args([
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
        ]);
        command.arg(format!(
            "--user-data-dir={}",
            directory.join("profile").display()
        ));
        command.args(["--remote-debugging-port=0", "--enable-logging=stderr"]);
        command.arg(format!("http://{at}/index.html{query}"));
        let output = File::create(&log).expect("a new log file");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(output);
        let process = command.spawn().expect("the browser starts");
        Self {
            process,
            log,
            directory,
        }
    }

    /// Returns the page's console messages, one per line.
    pub fn printed(&self) -> String {
        let log = fs::read(&self.log).expect("the log file");
        let log = String::from_utf8_lossy(&log);
        let lines = log.lines().filter(|line| line.contains(":CONSOLE"));
        let messages = lines.filter_map(|line| {
            let (_, rest) = line.split_once(" \"")?;
            Some(rest.rsplit_once("\", source:")?.0)
        });
        messages.collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if thread::panicking() {
            eprintln!("{}", fs::read_to_string(&self.log).unwrap_or_default());
        } else {
            let _ = fs::remove_dir_all(&self.directory);
        }
    }
}

fn serve_file(mut stream: TcpStream, files: &[(String, String)]) -> std::io::Result<()> {
    let mut lines = BufReader::new(&stream).lines();
    let first = lines.next().transpose()?.unwrap_or_default();
    let target = first.split(' ').nth(1).unwrap_or_default();
    let path = target.split('?').next().unwrap_or_default();
    for line in lines {
        if line?.is_empty() {
            break;
        }
    }
    let file = files.iter().find(|(name, _)| name == path);
    let kind = match path.rsplit_once('.') {
        Some((_, "js")) => "text/javascript",
        _ => "text/html",
    };
    let (status, text) = file.map_or(("404 Not Found", ""), |(_, text)| ("200 OK", text));
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n",
        text.len()
    );
    stream.write_all(format!("{head}Connection: close\r\n\r\n{text}").as_bytes())
}
