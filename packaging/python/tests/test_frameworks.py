"""SQLAlchemy, Django, Datasette and APSW, by the examples of docs/reference/python.md."""

import json
import shutil

import pytest
from conftest import REPOSITORY, fetch, free_port, snippets

ORM = """
import warnings
warnings.simplefilter("error")
from sqlalchemy import create_engine, exc, select, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

class Base(DeclarativeBase):
    pass

class Person(Base):
    __tablename__ = "people"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]

engine = create_engine("sqlite+quire:///orm?reads=linearizable&timeout=5")
Base.metadata.create_all(engine)
with Session(engine) as session, session.begin():
    session.add_all([Person(name="Ada"), Person(name="Zoë")])
with Session(engine) as session:
    print(session.scalars(select(Person.name).order_by(Person.id)).all())
    print(session.scalar(text("PRAGMA quire_reads")), session.scalar(text("PRAGMA busy_timeout")))
try:
    create_engine("sqlite+quire:////nowhere/app.db").connect()
except exc.OperationalError as error:
    print("a node's databases are in db/" in str(error))
with create_engine("sqlite+quire://").connect() as memory:
    print(memory.scalar(text("SELECT 1")))
"""

SETTINGS = """
SECRET_KEY = "for a test"
INSTALLED_APPS = ["shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
"""

NEWEST = """
newest = {"reads": "linearizable", "transaction_mode": "DEFERRED"}
DATABASES["newest"] = {**DATABASES["default"], "OPTIONS": newest}
"""

SHOP = """
import django
django.setup()
from django.core.management import call_command
from django.db import connections, transaction
from shop.models import Row

call_command("migrate", verbosity=0)
with transaction.atomic():
    Row.objects.create(n=1, who="tea")
    with transaction.atomic():
        Row.objects.create(n=2, who="coffee")
print(Row.objects.filter(who__regex="^t").count(), Row.objects.count())
for name in connections:
    with transaction.atomic(name), connections[name].cursor() as cursor:
        print(cursor.execute("PRAGMA quire_reads").fetchone(), cursor.execute("PRAGMA busy_timeout").fetchone())
"""

SHOP_TESTS = """
from django.test import TestCase
from shop.models import Row

class Rows(TestCase):
    def test_the_database_for_tests_is_empty(self):
        self.assertEqual(Row.objects.count(), 0)
        Row.objects.create(n=1, who="test")
"""


@pytest.fixture(scope="module", autouse=True)
def frameworks(user):
    assert user.frameworks.wait() == 0


def test_sqlalchemy(user, orders):
    program = snippets("SQLAlchemy")[0]
    count = "print(engine.connect().scalar(text(\"SELECT count(*) FROM orders WHERE item = 'coffee'\")))"
    assert user.execute(program + count) == "1\n"


def test_sqlalchemys_orm(user, node):
    assert user.execute(ORM) == "['Ada', 'Zoë']\nlinearizable 5000\nTrue\n1\n"


def test_a_django_project(user, node):
    project = user.home / "project"
    shutil.copytree(REPOSITORY / "tests/hosts/django", project)
    (project / "settings.py").write_text(SETTINGS + snippets("Django")[0] + NEWEST)
    (project / "test_shop.py").write_text(SHOP_TESTS)
    environment = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(project)}
    assert user.execute(SHOP, **environment) == "1 2\n('local',) (10000,)\n('linearizable',) (10000,)\n"
    user.run("django-admin", "test", str(project), **environment)
    shell = ("django-admin", "dbshell", "--", "INSERT INTO t VALUES (3, 'shell', ''); SELECT count(*) FROM t")
    assert user.run(*shell, **environment).endswith("3\n")
    assert "[[3]]" in fetch(f"{node.http}/db/query?db=app&q=SELECT+count(*)+FROM+t")


def test_datasette(user, orders):
    port = free_port()
    server = user.start("sh", "-c", f"exec {snippets('Datasette')[0].strip()} --port {port}")
    try:
        url = f"http://127.0.0.1:{port}/app.json?_shape=array&sql=select+count(*)+as+n+from+orders"
        before = json.loads(fetch(url))[0]["n"]
        user.execute(snippets("sqlite3")[0])
        assert json.loads(fetch(url)) == [{"n": before + 1}]
    finally:
        server.kill()
        server.communicate()


def test_datasette_says_why_it_cannot_open_a_database(user, orders):
    with user.start(user.bin / "datasette", "-i", orders.data / "db/app.db", "--get", "/app.json") as program:
        _, errors = program.communicate(timeout=30)
    assert "the URI parameter immutable would bypass the WAL; remove it" in errors


def test_apsw(user, orders):
    user.run(user.binary, "extension", "--install", ".")
    program = snippets("APSW")[0] + "print(db.execute('PRAGMA quire_reads').fetchall())"
    assert user.execute(program) == "[('local',)]\n"
