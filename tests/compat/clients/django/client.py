"""Django with its built-in apps' migrations and models: python client.py ENGINE URL"""

import io
import sys
from unittest import TestCase

import django
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, connection, transaction
from django.db.models import Count

check = TestCase()
engine, url = sys.argv[1:]
settings.configure(
    DATABASES={"default": {"ENGINE": engine, "NAME": url}},
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "django.contrib.sessions"],
    SECRET_KEY="test",
)
django.setup()
from django.contrib.auth.models import Group, Permission, User

call_command("migrate", verbosity=0)
check.assertEqual(Permission.objects.count(), 20)
ann = User.objects.create_user("ann")
ann.groups.add(Group.objects.create(name="staff"))
User.objects.bulk_create(User(username=f"user {number}") for number in range(200))
check.assertEqual(User.objects.get(groups__name="staff").date_joined, ann.date_joined)
check.assertEqual(User.objects.filter(username__startswith="user").update(is_active=False), 200)
with check.assertRaises(IntegrityError):
    User.objects.create_user("ann")

with transaction.atomic():
    Group.objects.create(name="kept")

# Over HTTP, django-libsql-backend does not keep a stream open, so neither transactions nor PRAGMAs persist. No blocks
# are nested here, because libsql-client treats ROLLBACK TO as ending the transaction. See
# docs/getting-started/clients.md.
if url.startswith("ws"):
    with check.assertRaises(KeyError), transaction.atomic():
        Group.objects.create(name="rolled back")
        raise KeyError
    with check.assertRaises(IntegrityError), transaction.atomic():
        ann.groups.add(999)  # The foreign key is deferred, so the commit fails.
    # These migrations rebuild tables that are referenced by foreign keys.
    call_command("migrate", "auth", "0007", verbosity=0)
    call_command("migrate", verbosity=0)
check.assertEqual(dict(Group.objects.values_list("name", Count("user"))), {"staff": 1, "kept": 0})

call_command("inspectdb", stdout=(models := io.StringIO()))
check.assertIn("group = models.ForeignKey(AuthGroup", models.getvalue())
others = ["django_migrations"]
check.assertCountEqual(connection.introspection.table_names(), connection.introspection.django_table_names() + others)
call_command("flush", interactive=False, verbosity=0)
User.objects.create_user("bob")
check.assertEqual(User.objects.get().pk, 1)
connection.close()
