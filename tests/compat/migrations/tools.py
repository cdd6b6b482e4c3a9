"""Installs and drives nine migration tools. Each works in the current directory, on the folder `migrations`."""

import json
import os
import shutil
import subprocess
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("CARGO_TARGET_DIR", HERE / "../../../target")).resolve() / "migration-tools"
FOLDER = Path("migrations")
ENVIRONMENT = {
    "PATH": os.pathsep.join([f"{CACHE}/bin", f"{CACHE}/node_modules/.bin", os.environ["PATH"]]),
    "GOBIN": f"{CACHE}/bin",
    "CHECKPOINT_DISABLE": "1",
    "WRANGLER_SEND_METRICS": "false",
}


def call(*command, code=0, **options):
    """Runs a command, checks its exit code, and returns all of its output."""
    options |= {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run(command, env=os.environ | ENVIRONMENT, timeout=1800, **options)
    assert done.returncode == code, f"{command} exited with {done.returncode}:\n{done.stdout}"
    return done.stdout


def install_npm():
    lock = (HERE / "package-lock.json").read_text()
    if not (CACHE / "installed.json").exists() or (CACHE / "installed.json").read_text() != lock:
        for name in "package.json", "package-lock.json":
            shutil.copy(HERE / name, CACHE)
        # `npm ci` would also require the optional packages of other platforms, which the lock file lacks.
        call("npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", cwd=CACHE)
        (CACHE / "installed.json").write_text(lock)
    os.symlink(CACHE / "node_modules", "node_modules")


def install_crate(package, feature):
    options = ["--debug", "--locked", "--no-default-features", "--features", feature]
    call("cargo", "install", *options, "--root", CACHE, "--target-dir", CACHE / "build", package)


class Tool:
    """`create` lets the tool create a migration, and `apply` lets it apply all to the file at `database`."""

    database = Path("app.db")

    def add(self, name, sql, suffix=".sql"):
        """Writes SQL into the file that `create` adds."""
        before = set(FOLDER.rglob("*" + suffix))
        self.create(name)
        [path] = [path for path in set(FOLDER.rglob("*" + suffix)) - before if "down" not in path.name]
        path.write_text(sql)
        return path


class GolangMigrate(Tool):
    def __init__(self):
        call("go", "install", "-tags", "sqlite3", "github.com/golang-migrate/migrate/v4/cmd/migrate@v4.20.1")

    def create(self, name):
        call("migrate", "create", "-seq", "-ext", "sql", "-dir", FOLDER, name)

    def apply(self):
        call("migrate", "-path", FOLDER, "-database", "sqlite3://app.db", "up")


class Goose(Tool):
    def __init__(self):
        tags = "no_azuresql no_clickhouse no_libsql no_mssql no_mysql no_postgres no_vertica no_ydb"
        call("go", "install", "-tags", tags, "github.com/pressly/goose/v3/cmd/goose@v3.30.2")

    def create(self, name):
        call("goose", "-s", "-dir", FOLDER, "create", name, "sql")

    def apply(self, command="up"):
        call("goose", "-dir", FOLDER, "sqlite3", "app.db", command)


class Dbmate(Tool):
    def __init__(self):
        install_npm()

    def create(self, name):
        # A version is the time in seconds.
        time.sleep(1 - time.time() % 1)
        call("dbmate", "-d", FOLDER, "new", name)

    def apply(self, code=0):
        call("dbmate", "-d", FOLDER, "-u", "sqlite:app.db", "--schema-file", FOLDER / "schema.sql", "up", code=code)


class Sqlx(Tool):
    def __init__(self):
        install_crate("sqlx-cli@0.9.1", "sqlite")

    def create(self, name):
        call("sqlx", "migrate", "add", "--reversible", "--sequential", name)

    def apply(self):
        call("sqlx", "database", "setup", "--database-url", "sqlite:app.db")


class Diesel(Tool):
    def __init__(self):
        install_crate("diesel_cli@2.3.14", "sqlite-bundled")
        Path("diesel.toml").touch()

    def create(self, name):
        call("diesel", "migration", "generate", "--migration-dir", FOLDER, name)

    def apply(self):
        call("diesel", "migration", "run", "--migration-dir", FOLDER, "--database-url", "app.db")


class Wrangler(Tool):
    def __init__(self):
        install_npm()
        database = {"binding": "DB", "database_name": "app", "database_id": "00000000-0000-0000-0000-000000000000"}
        Path("wrangler.json").write_text(json.dumps({"name": "app", "d1_databases": [database]}))

    def create(self, name):
        call("wrangler", "d1", "migrations", "create", "app", name)

    def apply(self):
        call("wrangler", "d1", "migrations", "apply", "app", "--local")
        [self.database] = [path for path in Path(".wrangler").rglob("*D1*/*.sqlite") if path.stem != "metadata"]


class Flyway(Tool):
    """Flyway has no command that creates a file, so `name` is the whole path."""

    def create(self, name):
        (FOLDER / name).parent.mkdir(exist_ok=True)
        (FOLDER / name).touch()

    def apply(self, goal="migrate", *options, code=0):
        places = [f"-Dflyway.url=jdbc:sqlite:{self.database.resolve()}", f"-Dflyway.locations=filesystem:{FOLDER.resolve()}"]
        return call("mvn", "-q", "-B", "-f", HERE / "pom.xml", f"flyway:{goal}", *places, *options, code=code)


class Drizzle(Tool):
    def __init__(self):
        install_npm()
        config = {"dialect": "sqlite", "schema": "schema.js", "out": "migrations", "dbCredentials": {"url": "file:app.db"}}
        Path("drizzle.config.json").write_text(json.dumps(config))

    def create(self, name):
        call("drizzle-kit", "generate", "--custom", "--name", name)

    def generate(self, name, schema):
        Path("schema.js").write_text("import { sqliteTable, integer, text } from 'drizzle-orm/sqlite-core';\n" + schema)
        call("drizzle-kit", "generate", "--name", name)

    def apply(self, code=0):
        call("drizzle-kit", "migrate", code=code)


class Prisma(Tool):
    """Prisma 6 is the last version that migrates without a download from outside npm. `migrate dev` fails there, so
    `migrate diff` writes the files."""

    HEAD = 'datasource db {\n  provider = "sqlite"\n  url = "file:app.db"\n}\n'

    def __init__(self):
        install_npm()
        Path("prisma.config.ts").write_text(
            'import { PrismaLibSQL } from "@prisma/adapter-libsql";\n'
            'export default { experimental: { adapter: true }, engine: "js", schema: "schema.prisma",\n'
            '  adapter: async () => new PrismaLibSQL({ url: "file:app.db" }) };\n'
        )
        Path("schema.prisma").write_text(self.HEAD)
        (FOLDER / "migration_lock.toml").write_text('provider = "sqlite"\n')

    def create(self, name):
        (FOLDER / name).mkdir()
        (FOLDER / name / "migration.sql").touch()

    def generate(self, name, schema):
        os.rename("schema.prisma", "old.prisma")
        Path("schema.prisma").write_text(self.HEAD + schema)
        schemas = ["--from-schema-datamodel", "old.prisma", "--to-schema-datamodel", "schema.prisma"]
        call("prisma", "migrate", "diff", *schemas, "--script", "--output", FOLDER / name / "migration.sql")

    def apply(self):
        call("prisma", "migrate", "deploy")
