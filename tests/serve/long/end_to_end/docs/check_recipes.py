"""Tests the code in docs/guides/recipes.md.

The recipes run against a node, PostgreSQL, Garage, and a mock Web Push service. Usage:

    DATABASE_URL=postgres://… RINGPOST_WS=…/node_modules/ws check_recipes.py RINGPOST IP [TEST…]

The database must be empty. The node and Garage listen on the loopback address IP.
"""

import base64
import json
import os
import queue
import re
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import http_ece
import jwt
import psycopg
import requests
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

ROOT = Path(__file__).resolve().parents[5]
BINARY, IP = sys.argv[1:3]
TIMEOUT_S = 60
SECRET = secrets.token_hex(32)
# The webhook events posted by the node, and the (path, headers, body) of each push notification.
events = []
pushes = queue.Queue()


class Receiver(BaseHTTPRequestHandler):
    """Serves the webhook receiver at /events and a push service at /STATUS/NAME."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/events":
            events.extend(json.loads(body)["events"])
            self.send_response(200)
        else:
            pushes.put((self.path, self.headers, body))
            self.send_response(int(self.path.split("/")[1]))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.05)
    return result


def start(*command, **options):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RINGPOST_")}
    process = subprocess.Popen(command, env={**environment, "RUST_LOG": "warn"}, **options)
    unittest.addModuleCleanup(process.communicate)
    unittest.addModuleCleanup(process.kill)
    return process


def start_garage():
    with socket.create_server((IP, 0)) as first, socket.create_server((IP, 0)) as second:
        rpc, s3 = (f"{IP}:{listener.getsockname()[1]}" for listener in (first, second))
    Path("garage.toml").write_text(f"""
        metadata_dir = "garage-meta"
        data_dir = "garage-data"
        lmdb_map_size = "64M"
        replication_factor = 1
        rpc_bind_addr = "{rpc}"
        rpc_public_addr = "{rpc}"
        rpc_secret = "{SECRET}"
        s3_api = {{ s3_region = "garage", api_bind_addr = "{s3}" }}
    """)
    command = ["garage", "--config", "garage.toml"]
    start(*command, "server")

    def garage(line, check=True):
        return subprocess.run([*command, *line.split()], capture_output=True, text=True, check=check, timeout=TIMEOUT_S)

    wait_until("Garage starts", lambda: garage("status", check=False).returncode == 0)
    key = f"GK{secrets.token_hex(12)}"
    garage(f"layout assign --zone one --capacity 1G {garage('node id --quiet').stdout[:16]}")
    garage("layout apply --version 1")
    garage("bucket create files")
    garage(f"key import --yes {key} {SECRET}")
    garage(f"bucket allow --read --write --key {key} files")
    os.environ.update(AWS_ACCESS_KEY_ID=key, AWS_SECRET_ACCESS_KEY=SECRET, AWS_DEFAULT_REGION="garage")
    os.environ.update(AWS_ENDPOINT_URL=f"http://{s3}", FILES_BUCKET="files")


def start_node():
    Path("secret").write_text(SECRET)
    Path("postgres-url").write_text(os.environ["DATABASE_URL"])
    # Keep only a room's latest messages in memory, so that older search hits come from the archive.
    Path("access.toml").write_text('[[room]]\nname = "short:*"\nmessages = 5\n')
    flags = f"""
        --id n1 --data-dir none --listen {IP}:0 --peer-listen {IP}:0 --admin-listen {IP}:0 --access access.toml
        --jwt-secret-file secret --api-keys-file secret --postgres-url-file postgres-url --archive
        --webhook-secret-file secret --webhook-url {receiver_url}/events --webhook-events unread,changed --unread-after 1s
    """
    ready = json.loads(start(BINARY, "serve", *flags.split(), stdout=subprocess.PIPE).stdout.readline())
    os.environ.update(CHAT_WS_URL=ready["url"], CHAT_API_URLS=f"http://{ready['admin']}", CHAT_API_KEY=SECRET)
    wait_until("the node is ready", lambda: requests.get(f"http://{ready['admin']}/readyz", timeout=TIMEOUT_S).ok)
    wait_until("the archive table exists", lambda: sql("SELECT to_regclass('ringpost_messages')")[0][0])


def setUpModule():
    global receiver_url, chat, files, push, search, threads
    directory = tempfile.TemporaryDirectory(prefix="ringpost-recipes-")
    unittest.addModuleCleanup(directory.cleanup)
    os.chdir(directory.name)
    for name, text in re.findall(r"^```\w+ file=(\S+)\n(.*?)^```$", (ROOT / "docs/guides/recipes.md").read_text(), re.M | re.S):
        Path(name).write_text(text)

    receiver = ThreadingHTTPServer((IP, 0), Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    receiver_url = f"http://{IP}:{receiver.server_port}"
    start_garage()
    start_node()
    # Run one statement at a time, as psql does: `CONCURRENTLY` is not allowed in a multi-statement
    # query.
    for name in ("search.sql", "push.sql"):
        for statement in Path(name).read_text().split(";\n\n"):
            sql(statement)
    vapid("--gen")
    os.environ.update(VAPID_KEY_FILE="private_key.pem", VAPID_CONTACT="mailto:ops@example.com")

    sys.path.insert(0, directory.name)
    import chat, files, push, search, threads


def sql(statement, *parameters):
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        cursor = db.execute(statement, parameters or None)
        return cursor.fetchall() if cursor.description else None


def vapid(flag):
    return subprocess.check_output([sys.executable, "-m", "py_vapid.main", flag], text=True, timeout=TIMEOUT_S)


def token(user, secret=SECRET):
    return jwt.encode({"sub": user, "exp": int(time.time()) + 3600}, secret)


def javascript(code, **values):
    """Runs `code` as the body of an async function with `values` in scope, and returns its result."""
    script = f"""
        const {{ {", ".join(values)} }} = {json.dumps(values)};
        console.log(JSON.stringify((await (async () => {{ {code} }})()) ?? null));
        process.exit();
    """
    command = ["node", "--input-type=module", "--eval", script]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=TIMEOUT_S).stdout)


def in_page(user, code, **values):
    """Like `javascript`, but also provides a `client` that is connected as `user`."""
    connect = """
        const WebSocket = (await import("node:module")).createRequire(library)(process.env.RINGPOST_WS);
        const client = (await import(library)).connect({ url, token, WebSocket });
    """
    library = (ROOT / "clients/js/src/index.js").as_uri()
    return javascript(connect + code, library=library, url=os.environ["CHAT_WS_URL"], token=token(user), **values)


class InRoom(unittest.TestCase):
    """Gives each test its own users, and a room whose members are `ann` and `bob`."""

    def setUp(self):
        unique = secrets.token_hex(4)
        self.ann, self.bob, self.eve = (f"{name}-{unique}" for name in ("ann", "bob", "eve"))
        self.room = f"team/{unique} ü"
        self.add(self.ann, self.bob)

    def add(self, *users, room=None, **options):
        chat.backend.update_members(room or self.room, add=users, **options)

    def send(self, body=None, room=None, **fields):
        """Sends a message or a change as `ann`, and returns its ID."""
        message = {"from": self.ann, "to": {"room": room or self.room}, "id": str(uuid.uuid4()), **fields}
        return chat.backend.send(message if body is None else {**message, "body": body})["id"]

    def event(self, **fields):
        return wait_until(fields, lambda: next((event for event in events if fields.items() <= event.items()), None))

    def assertRejected(self, function, *arguments):
        self.assertRaises(chat.Refused, function, *arguments)


class Shared(InRoom):
    def test_forged_token_is_rejected(self):
        self.assertRejected(chat.Reader, token(self.ann, secret=secrets.token_hex(32)))

    def test_room_that_moves_between_pages_is_still_listed(self):
        others = [f"{self.room}-{number}" for number in range(2)]
        self.send("the oldest")
        for room in others:
            self.add(self.ann, room=room)
            self.send("newer", room)
        get_user_rooms = chat.backend.get_user_rooms

        def small_pages(user, **query):
            if "after" in query:
                chat.backend.send({"from": self.bob, "to": {"room": self.room}, "id": "moves", "body": "the newest"})
            return get_user_rooms(user, **{**query, "limit": 1})

        with mock.patch.object(chat.backend, "get_user_rooms", small_pages):
            self.assertCountEqual(chat.rooms_of(self.ann), [self.room, *others])


class Files(InRoom):
    def upload(self, size=5):
        upload = files.begin_upload(token(self.ann), self.room)
        code = """
            const { sendFile } = await import("./upload.mjs");
            const file = new File(["x".repeat(size)], 'März "1".html', { type: "text/html" });
            return sendFile(client, room, file, upload).catch((error) => error.message);
        """
        return upload["id"], in_page(self.ann, code, room=self.room, upload=upload, size=size)

    def download(self, user, author, id):
        return requests.get(files.download_url(token(user), self.room, author, id), timeout=TIMEOUT_S)

    def test_file_is_visible_to_readers_of_its_message_until_deleted(self):
        id, error = self.upload()
        self.assertIsNone(error)
        response = self.download(self.bob, self.ann, id)
        self.assertEqual(response.content, b"xxxxx")
        self.assertEqual(response.headers["Content-Disposition"], "attachment; filename*=UTF-8''M%C3%A4rz%20%221%22.html")
        self.assertEqual(requests.get(response.url.split("?")[0], timeout=TIMEOUT_S).status_code, 403)

        self.assertRejected(self.download, self.eve, self.ann, id)
        self.add(self.eve, history=False)
        self.assertRejected(self.download, self.eve, self.ann, id)
        self.send({"file": "mine"}, id=id, **{"from": self.eve})
        self.assertEqual(self.download(self.eve, self.eve, id).status_code, 404)

        url = files.download_url(token(self.bob), self.room, self.ann, id)
        self.send({"file": "renamed"}, type="edit", target=id)
        files.on_changed(self.event(type="changed", message_id=id, state="edited"))
        self.assertEqual(requests.get(url, timeout=TIMEOUT_S).status_code, 200)
        self.send(type="delete", target=id)
        self.assertRejected(self.download, self.bob, self.ann, id)
        files.on_changed(self.event(type="changed", message_id=id, state="deleted"))
        self.assertEqual(requests.get(url, timeout=TIMEOUT_S).status_code, 404)

    def test_upload_requires_write_permission(self):
        self.add(self.bob, permissions="r")
        for user in (self.bob, self.eve):
            self.assertRejected(files.begin_upload, token(user), self.room)

    def test_oversized_file_is_rejected_and_no_message_is_sent(self):
        with mock.patch.object(files, "FILE_BYTES_MAX", 1000):
            (fitting, _), (_, error) = self.upload(1000), self.upload(1001)
        # Garage may close the connection before the client has read the status, so the error varies.
        self.assertIsNotNone(error)
        self.assertEqual([message["id"] for message in chat.backend.get_room_messages(self.room)["messages"]], [fitting])


class Search(InRoom):
    def archived(self, id):
        wait_until("the archive has the message", lambda: sql("SELECT 1 FROM ringpost_messages WHERE id = %s", id))

    def found(self, user, words):
        return [hit["id"] for hit in search.search(token(user), words)]

    def test_search_covers_every_body_format_and_no_body_blocks_the_archive(self):
        for body in ("parcel \0", "parcel \ud800", 7, [[], None], {"type": "parcel"}):
            self.send(body)
        bodies = ["Two\nparcels für you", {"text": "a parcel"}, [{"type": "tool-call"}, {"type": "text", "text": "Parcel!"}]]
        ids = [self.send(body) for body in bodies]
        self.archived(ids[-1])
        self.assertEqual(self.found(self.bob, "parcel"), ids[::-1])
        self.assertEqual(self.found(self.bob, "für '); --"), ids[:1])

    def test_a_user_finds_nothing_in_other_rooms_or_in_hidden_history(self):
        before = self.send("the secret plan")
        self.archived(before)
        self.assertEqual(self.found(self.eve, "plan"), [])
        self.add(self.eve, history=False)
        after = self.send("the public plan")
        self.archived(after)
        self.assertEqual(self.found(self.eve, "plan"), [after])
        self.assertEqual(self.found(self.bob, "plan"), [after, before])
        self.send(type="delete", target=after)
        self.assertEqual(self.found(self.bob, "plan"), [before])

    def test_archived_hit_is_hidden_or_opens_in_context(self):
        room = f"short:{self.room}"
        self.add(self.ann, self.bob, room=room)
        ids = [self.send("needle" if number == 15 else "hay", room) for number in range(40)]
        self.archived(ids[-1])
        self.add(self.eve, room=room, history=False)
        self.assertEqual(self.found(self.eve, "needle"), [])
        self.assertEqual(self.found(self.bob, "hay"), ids[:-21:-1])
        [hit] = search.search(token(self.bob), "needle")
        page = in_page(self.bob, 'return (await import("./hit.mjs")).messagesAround(client, hit);', hit=hit)
        self.assertIn(",".join(ids[10:21]), ",".join(message["id"] for message in page))

    def test_the_query_can_use_the_index(self):
        with psycopg.connect(os.environ["DATABASE_URL"], cursor_factory=psycopg.ClientCursor) as db:
            db.execute("""INSERT INTO ringpost_messages (stream, sender, id, body, ts, epoch, "offset", version, revision, key, first_version)
                          SELECT 'room:large', 'ann', n, '"hay"', now(), 'e', n, n, n, gen_random_uuid(), n FROM generate_series(1, 5000) n""")
            db.execute("SELECT gin_clean_pending_list('message_search'); ANALYZE ringpost_messages")
            self.assertIn("message_search", str(db.execute(f"EXPLAIN {search.MATCHES}", [["room:large"], "needle"]).fetchall()))
            db.rollback()


class Threads(InRoom):
    def setUp(self):
        super().setUp()
        self.root = self.send("Lunch?")

    def open(self, user):
        return threads.open_thread(token(user), self.room, self.ann, self.root)

    def test_a_reply_is_unread_for_the_author_and_the_room_shows_the_thread(self):
        thread = self.open(self.bob)
        self.assertEqual(self.open(self.bob), thread)
        reply = in_page(self.bob, 'return (await client.send({ room }, "Yes")).id;', room=thread)
        rooms = chat.rooms_of(self.ann)
        self.assertEqual((rooms[thread]["unread"], rooms[self.room]["unread"]), (1, 0))
        self.assertEqual(rooms[thread]["data"], {"parent": {"room": self.room, "from": self.ann, "id": self.root}})
        self.assertEqual(rooms[self.room]["last"]["reactions"], {"🧵": {"count": 1, "users": [self.bob]}})
        self.assertRejected(threads.open_thread, token(self.bob), thread, self.bob, reply)

    def test_opening_a_thread_requires_access_to_its_message(self):
        self.assertRejected(self.open, self.eve)
        self.add(self.eve, history=False)
        self.assertRejected(self.open, self.eve)

    def test_thread_permissions_follow_the_parent_room(self):
        self.add(self.bob, permissions="r")
        thread = self.open(self.bob)
        self.assertEqual(chat.permissions_of(self.bob, thread), "r")
        threads.set_member(self.room, self.bob, "rw")
        self.assertEqual(chat.permissions_of(self.bob, thread), "rw")
        threads.set_member(self.room, self.bob, None)
        self.assertEqual(chat.rooms_of(self.bob), {})

    def test_a_member_who_is_removed_while_opening_a_thread_is_not_left_in_it(self):
        set_permissions = threads.set_permissions

        def after_a_removal(room, user, permissions):
            if user == self.bob and permissions:
                threads.set_member(self.room, self.bob, None)
            set_permissions(room, user, permissions)

        with mock.patch.object(threads, "set_permissions", after_a_removal):
            self.open(self.bob)
        self.assertEqual(chat.rooms_of(self.bob), {})


class Browser:
    """A push subscription and its keys. The push service responds with `status`."""

    def __init__(self, status=201):
        self.key, self.auth = ec.generate_private_key(ec.SECP256R1()), secrets.token_bytes(16)
        self.path = f"/{status}/{secrets.token_hex(8)}"
        point = self.key.public_key().public_bytes(serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint)
        keys = {name: base64.urlsafe_b64encode(value).decode().rstrip("=") for name, value in [("p256dh", point), ("auth", self.auth)]}
        self.subscription = {"endpoint": receiver_url + self.path, "keys": keys}

    def decrypt(self, body):
        return json.loads(http_ece.decrypt(body, private_key=self.key, auth_secret=self.auth))


class Push(InRoom):
    def subscribe(self, status=201):
        browser = Browser(status)
        with mock.patch.object(push, "SERVICES", re.compile(".*")):
            push.subscribe(token(self.bob), browser.subscription)
        return browser

    def pushed(self, id):
        """Passes a message's `unread` event to the recipe, and returns its pushes by path."""
        push.on_unread(self.event(type="unread", user=self.bob, message_id=id))
        return {path: (headers, body) for path, headers, body in (pushes.get() for _ in range(pushes.qsize()))}

    def test_a_mention_is_signed_encrypted_and_shown_with_the_title_of_its_room(self):
        browser = self.subscribe()
        chat.backend.patch_room_data(self.room, {"title": "Küche"})
        headers, body = self.pushed(self.send("The server is on fire", mentions=[self.bob]))[browser.path]
        self.assertEqual(headers["Urgency"], "high")
        signed, public_key = re.fullmatch(r"vapid t=(.+),k=(.+)", headers["Authorization"]).groups()
        self.assertIn(public_key, vapid("--applicationServerKey"))
        claims = jwt.decode(signed, Path("public_key.pem").read_text(), ["ES256"], audience=receiver_url)
        self.assertEqual(claims["sub"], "mailto:ops@example.com")
        code = """
            const [listeners, calls] = [{}, []];
            const record = (...values) => calls.push(values);
            globalThis.self = {
              addEventListener: (name, listener) => (listeners[name] = listener),
              registration: { showNotification: record },
              clients: { openWindow: record },
            };
            await import("./worker.js");
            listeners.push({ data: { json: () => payload }, waitUntil() {} });
            listeners.notificationclick({ notification: { ...calls[0][1], close() {} }, waitUntil() {} });
            return [calls[0][0], calls[0][1].body, new URL(calls[1][0], "https://example.com").searchParams.get("room")];
        """
        shown = javascript(code, payload=browser.decrypt(body))
        self.assertEqual(shown, ["Küche", f"{self.ann} mentioned you: The server is on fire", self.room])

    def test_streamed_response_is_pushed_and_truncated_to_fit(self):
        browser = self.subscribe()
        id = self.send([{"type": "reasoning", "text": "Hm."}], open=True)
        self.send(type="append", target=id, parts=[{"type": "text", "text": "It"}], text=" is " + "🚚" * 2000, done=True)
        headers, body = self.pushed(id)[browser.path]
        self.assertEqual(headers["Urgency"], "normal")
        self.assertLessEqual(len(body), 4096)
        self.assertEqual(browser.decrypt(body), {"title": "New message", "body": f"{self.ann}: It is {'🚚' * 134}", "room": self.room})

    def test_failing_service_is_isolated_and_expired_subscription_is_dropped(self):
        working, failing, ended = (self.subscribe(status) for status in (201, 500, 410))
        with self.assertLogs(level="WARNING"):
            self.assertCountEqual(self.pushed(self.send("one")), [working.path, failing.path, ended.path])
            self.assertCountEqual(self.pushed(self.send("two")), [working.path, failing.path])

    def test_a_member_who_was_removed_while_the_event_waited_gets_nothing(self):
        self.subscribe()
        id = self.send("one")
        self.event(type="unread", user=self.bob, message_id=id)
        chat.backend.remove_member(self.room, self.bob)
        self.assertEqual(self.pushed(id), {})

    def test_only_a_subscription_at_a_known_service_with_valid_keys_is_stored(self):
        code = """
            const pushManager = { subscribe: async (options) => options.applicationServerKey === "key" && { toJSON: () => given } };
            const serviceWorker = { register: async () => {}, ready: Promise.resolve({ pushManager }) };
            Object.defineProperty(globalThis, "navigator", { value: { serviceWorker } });
            return (await import("./subscribe.mjs")).subscribe("key");
        """
        subscription = javascript(code, given=Browser().subscription)
        for endpoint in (receiver_url, "https://fcm.googleapis.com.example.com/a", "https://example.com/.push.apple.com/a"):
            self.assertRejected(push.subscribe, token(self.eve), {**subscription, "endpoint": endpoint})
        hosts = ("fcm.googleapis.com", "updates.push.services.mozilla.com", "web.push.apple.com", "wns2-am3p.notify.windows.com")
        for host in hosts:
            push.subscribe(token(self.eve), {**subscription, "endpoint": f"https://{host}/a"})
        off_the_curve = {"endpoint": f"https://{hosts[0]}/b", "keys": {**subscription["keys"], "p256dh": "B" + "A" * 86}}
        self.assertRaises(ValueError, push.subscribe, token(self.eve), off_the_curve)
        self.assertEqual(sql("SELECT count(*) FROM push_subscriptions WHERE user_id = %s", self.eve), [(len(hosts),)])


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], *sys.argv[3:]], verbosity=2)
