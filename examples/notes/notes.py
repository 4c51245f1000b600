"""A list of notes in SQLite. Run it with `migrate` or `serve`."""

import html
import sqlite3
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs

database = sqlite3.connect("/var/notes.db", isolation_level=None, check_same_thread=False)


def migrate() -> None:
    database.execute("CREATE TABLE IF NOT EXISTS migrations (name TEXT PRIMARY KEY)")
    done = {name for (name,) in database.execute("SELECT name FROM migrations")}
    for path in sorted(Path("migrations").glob("*.sql")):
        if path.name not in done:
            database.executescript(path.read_text())
            database.execute("INSERT INTO migrations VALUES (?)", [path.name])
            print("applied", path.name)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        notes = "".join(f"<li>{html.escape(text)}</li>" for (text,) in database.execute("SELECT text FROM notes"))
        self.send_response(200)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write(Path("index.html").read_text().replace("{notes}", notes).encode())

    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        database.executemany("INSERT INTO notes (text) VALUES (?)", [[text] for text in form.get("text", [])])
        self.send_response(303)
        self.send_header("Location", "/")
        self.end_headers()


if sys.argv[1:] == ["migrate"]:
    migrate()
else:
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()
