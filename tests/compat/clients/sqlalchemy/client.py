"""SQLAlchemy and Alembic: python client.py URL"""

import datetime
import sys
from unittest import TestCase

import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.dialects.sqlite import insert
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

check = TestCase()


class Base(DeclarativeBase):
    pass


class Author(Base):
    __tablename__ = "authors"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    born: Mapped[datetime.date | None]
    facts = mapped_column(sa.JSON)
    books: Mapped[list["Book"]] = relationship()


class Book(Base):
    __tablename__ = "books"
    id: Mapped[int] = mapped_column(primary_key=True)
    price: Mapped[float] = mapped_column(index=True)
    author_id = mapped_column(sa.ForeignKey("authors.id", ondelete="CASCADE"))


engine = sa.create_engine(sys.argv[1].replace("http", "sqlite+libsql", 1))
Base.metadata.create_all(engine)
Base.metadata.create_all(engine)

inspector = sa.inspect(engine)
check.assertEqual(inspector.get_schema_names(), ["main"])
check.assertEqual(inspector.get_table_names(), ["authors", "books"])
check.assertEqual(inspector.get_temp_table_names(), [])
check.assertEqual(inspector.get_foreign_keys("books")[0]["options"], {"ondelete": "CASCADE"})
with engine.connect() as db:
    check.assertEqual(compare_metadata(MigrationContext.configure(db), Base.metadata), [])

with Session(engine) as session:
    born = datetime.date(1970, 1, 2)
    session.add(Author(name="Ann", born=born, facts={"cats": 2}, books=[Book(price=1 / 3), Book(price=2)]))
    session.commit()
    ann = session.scalars(sa.select(Author).where(Author.facts["cats"].as_integer() == 2)).one()
    check.assertEqual((ann.born, [book.price for book in ann.books]), (born, [1 / 3, 2]))

    session.add(Author(name="rolled back"))
    session.flush()
    session.rollback()
    session.add(Author(name="Bob"))
    # The driver raises ValueError for every error, and never IntegrityError.
    with check.assertRaisesRegex(ValueError, "UNIQUE constraint failed: authors.name"), session.begin_nested():
        session.add(Author(name="Ann"))
    session.execute(insert(Author).values(name="Bob").on_conflict_do_update(["name"], set_={"name": "Rob"}))
    session.commit()
    check.assertEqual(session.scalars(sa.select(Author.name).order_by(Author.id)).all(), ["Ann", "Rob"])

# Alembic copies the table and drops the old one. With foreign keys on, that would delete the books.
with engine.connect() as db:
    # The driver closes its stream after a standalone PRAGMA. BEGIN keeps the stream, and therefore the PRAGMA, alive
    # until the commit.
    db.connection.executescript("PRAGMA foreign_keys = OFF; BEGIN")
    with Operations(MigrationContext.configure(db)).batch_alter_table("authors") as table:
        table.alter_column("name", nullable=True)
        table.drop_column("born")
    db.commit()
    check.assertEqual([column["name"] for column in sa.inspect(db).get_columns("authors")], ["id", "name", "facts"])
    check.assertEqual(db.scalar(sa.func.count(Book.id).select()), 2)
    db.execute(sa.delete(Author))
    db.commit()
    check.assertEqual(db.scalar(sa.func.count(Book.id).select()), 0)

Base.metadata.drop_all(engine)
check.assertEqual(sa.inspect(engine).get_table_names(), [])
