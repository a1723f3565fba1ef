"""Writes a random database with kine's schema in several packagings, and prints the state that SQLite reads from it."""

import gzip
import json
import random
import shutil
import sqlite3
import sys
import zipfile
from pathlib import Path

seed = int(sys.argv[1])
random.seed(seed)
page_bytes = [512, 1024, 4096, 65536][seed % 4]
database = sqlite3.connect("live.db")
database.executescript(f"""
    PRAGMA page_size = {page_bytes};
    PRAGMA auto_vacuum = {seed % 3};
    PRAGMA journal_mode = WAL;
    PRAGMA wal_autocheckpoint = 0;
    PRAGMA synchronous = OFF;
    PRAGMA cache_size = 2;
    CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name INTEGER, created INTEGER, deleted INTEGER,
        create_revision INTEGER, prev_revision INTEGER, lease INTEGER, value BLOB, old_value BLOB);
    CREATE INDEX names ON kine (name);
""")


def write_revisions(count: int) -> None:
    for _ in range(count):
        name = f"/registry/configmaps/{random.randrange(40)}"
        is_deleted = random.random() < 0.2
        revision = random.getrandbits(random.randrange(63))
        value = random.randbytes(random.randrange(random.choice([20, 600, 5000]))).hex().encode()
        database.execute("INSERT INTO kine VALUES (NULL, ?, 0, ?, ?, 0, 0, ?, NULL)", (name, is_deleted, revision, value))


write_revisions(150)
database.execute("DELETE FROM kine WHERE id % 3 = 0")
database.commit()
# The log starts again, and its end keeps frames with the earlier salt.
database.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
for _ in range(3):
    write_revisions(5)
    database.commit()

latest = "SELECT name, value FROM kine WHERE id IN (SELECT MAX(id) FROM kine GROUP BY name) AND NOT deleted"
print(json.dumps({name: value.decode() for name, value in database.execute(latest)}))
database.execute("VACUUM INTO 'vacuumed.db'")
# The small cache spills this unfinished transaction into the log.
write_revisions(40)

for suffix in "", "-wal":
    shutil.copy(f"live.db{suffix}", f"state.db{suffix}")
    Path(f"packed.db{suffix}.gz").write_bytes(gzip.compress(Path(f"state.db{suffix}").read_bytes(), 1))
with zipfile.ZipFile("state.zip", "w", [zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED][seed % 2]) as archive:
    archive.write("state.db")
    archive.write("state.db-wal")
