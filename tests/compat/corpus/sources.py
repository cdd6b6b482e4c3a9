"""Fetches or generates the files of one source in files.toml, in the current directory: python3 sources.py NAME"""

import random
import sqlite3
import struct
import subprocess
import sys
import tomllib
from hashlib import sha256
from pathlib import Path

# The exit code if a package cannot be installed.
UNAVAILABLE = 3
WORDS = "wren heron tern robin Zoë 鳥 nests sings flies river forest morning it's running".split()
rng = random.Random(1)


def install(*command):
    try:
        subprocess.run(command, check=True, timeout=600)
    except (OSError, subprocess.SubprocessError) as error:
        print(error)
        sys.exit(UNAVAILABLE)


def sentence():
    return " ".join(rng.choices(WORDS, k=6))


def make_gdal(_):
    import numpy
    from pyogrio.raw import write

    points = [struct.pack("<BIdd", 1, 1, rng.uniform(-20, 20), rng.uniform(30, 60)) for _ in range(300)]
    fields = [numpy.array([sentence() for _ in points], object), numpy.array([rng.random() for _ in points])]
    for name, driver in ("points.gpkg", "GPKG"), ("points.mbtiles", "MBTiles"), ("points.sqlite", "SQLite"):
        write(name, numpy.array(points, object), fields, ["name", "height"], driver=driver, geometry_type="Point", crs="EPSG:4326")


def make_mbutil(_):
    from mbutil import disk_to_mbtiles

    for x in range(4):
        Path(f"tiles/2/{x}").mkdir(parents=True)
        for y in range(4):
            Path(f"tiles/2/{x}/{y}.png").write_bytes(rng.randbytes(700_000 if x == y == 3 else 2000))
    Path("tiles/metadata.json").write_text('{"name": "noise", "format": "png"}')
    disk_to_mbtiles("tiles", "raster.mbtiles", format="png", scheme="xyz", silent=True)


def make_diskcache(_):
    from diskcache import Cache

    with Cache(".", tag_index=True) as cache:
        for number in range(200):
            cache.set(rng.choice([number, str(number), (number,)]), rng.choice([sentence(), number / 7, {"n": number}]), tag="bird")


def make_sqlite_utils(_):
    from sqlite_utils import Database

    for version in "FTS4", "FTS5":
        db = Database(f"{version.lower()}.db")
        db["notes"].insert_all(({"id": number, "body": sentence()} for number in range(1, 900, 3)), pk="id")
        db["notes"].enable_fts(["body"], fts_version=version, create_triggers=True, tokenize="porter")
        db.close()
    db = Database("strict.db")
    rows = ({"id": number, "kind": rng.choice(WORDS), "weight": number / 3} for number in range(12_000))
    db["birds"].insert_all(rows, pk="id", strict=True, extracts=["kind"])
    db.enable_counts()
    db.analyze()
    db.close()
    for name, version in ("counted", "FTS5"), ("lagging", "FTS4"):
        db = Database(f"{name}.db")
        db["notes"].insert({"body": "wren"}).enable_fts(["body"], fts_version=version).insert({"body": "late"})
        if name == "counted":
            db.enable_counts()
        db.close()


def run_statements(source, connect):
    for file in source["files"]:
        db = connect(file["path"])
        for sql in file["sql"]:
            db.execute(sql).fetchall()
        db.close()


def make_libsql(source):
    import libsql

    run_statements(source, lambda path: libsql.connect(path, isolation_level=None))


def make_turso(source):
    import turso

    run_statements(source, lambda path: turso.connect(path, isolation_level=None, experimental_features="views,without_rowid"))


def make_old_sqlite(source):
    import apsw

    for file in source["files"]:
        db = apsw.Connection(file["path"])
        db.createscalarfunction("sentence", sentence)
        for name in file.get("collations", []):
            db.createcollation(name, without_case)
        db.execute(file.get("pragmas", "")).fetchall()
        db.execute("CREATE TEMP VIEW numbers AS WITH c(n) AS (SELECT 1 UNION SELECT n + 1 FROM c LIMIT 300) SELECT n FROM c")
        db.execute(file["sql"]).fetchall()
        db.close()


def without_case(left, right):
    """Emulates the Anki and Android collations, closely enough for the strings in the corpus."""
    return (left.casefold() > right.casefold()) - (left.casefold() < right.casefold())


def make_calibre(source):
    # Debian removes old package revisions, so pin the schema by hash instead of pinning the revision.
    install("apt-get", "download", source["debian"])
    subprocess.run("dpkg-deb --fsys-tarfile *.deb | tar x ./usr/share/calibre/metadata_sqlite.sql", shell=True, check=True)
    schema = Path("usr/share/calibre/metadata_sqlite.sql").read_bytes()
    assert sha256(schema).hexdigest() == source["sha256"], sha256(schema).hexdigest()
    db = sqlite3.connect("metadata.db", isolation_level=None)
    db.create_function("title_sort", 1, str.lower)
    db.create_function("uuid4", 0, lambda: rng.randbytes(16).hex())
    db.executescript(schema.decode())
    for number, word in enumerate(WORDS, 1):
        db.execute("INSERT INTO books(title) VALUES(?)", [sentence()])
        db.execute("INSERT INTO authors(name) VALUES(?)", [word])
        db.execute("INSERT INTO books_authors_link(book, author) VALUES(?, ?)", [number, number])
    db.close()


def make_firefox(source):
    install("micromamba", "create", "-qy", "-p", Path("firefox").resolve(), "-c", "conda-forge", source["conda"])
    assert source["sha256"] in next(Path("firefox/conda-meta").glob("firefox-*.json")).read_text()
    # Firefox needs the system's GTK. It runs without network access to keep it from phoning home.
    firefox = ["unshare", "-rn", "env", f"HOME={Path.cwd()}", "firefox/bin/firefox", "--headless"]
    install(*firefox, "--screenshot", "about:blank")
    Path("profile").mkdir()
    Path("profile/user.js").write_text('user_pref("dom.allow_scripts_to_close_windows", true);')
    Path("page.html").write_text("""<title>Birds</title><script>
        for (let n = 0; n < 50; n++) localStorage.setItem("bird " + n, "wren ".repeat(n));
        const open = indexedDB.open("birds");
        open.onupgradeneeded = () => {
          const store = open.result.createObjectStore("birds", { autoIncrement: true });
          store.createIndex("name", "name");
          for (let n = 0; n < 50; n++) store.add({ name: "bird " + n });
        };
        open.onsuccess = () => setTimeout(close, 5000); // time for the first bookmarks
        </script>""")
    subprocess.run([*firefox, "--profile", "profile", Path("page.html").resolve().as_uri()], check=True, timeout=120)


if __name__ == "__main__":
    chosen = tomllib.loads(Path(__file__).with_name("files.toml").read_text())[sys.argv[1]]
    if "pip" in chosen:
        install(sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--no-compile", "--target", ".", *chosen["pip"])
        sys.path.insert(0, str(Path.cwd()))
    if make := globals().get(f"make_{sys.argv[1]}"):
        make(chosen)
