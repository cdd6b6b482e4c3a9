import re
from wsgiref.util import setup_testing_defaults

from trac.env import Environment
from trac.ticket.model import Ticket
from trac.web.main import dispatch_request

environment = Environment(".")
for summary in "Marmalade is bitter", "No jars", "Café is closed":
    ticket = Ticket(environment)
    ticket.populate({"summary": summary, "reporter": "ann", "status": "new", "milestone": "milestone1"})
    ticket.insert()
ticket["status"] = "closed"
ticket.save_changes("bob", "It is a holiday.")

for url in "/search?q=marmalade&noquickjump=1", "/query?status=!closed&order=summary", "/report/1", "/timeline", "/roadmap":
    path, _, query = url.partition("?")
    request = {"trac.env_path": ".", "SCRIPT_NAME": "", "PATH_INFO": path, "QUERY_STRING": query}
    setup_testing_defaults(request)
    page = []

    def start_response(status, headers, error=None):
        assert status.startswith("200"), (url, status)
        return page.append

    page.extend(dispatch_request(request, start_response))
    print(url, re.findall(r'href="(/ticket/\d+|/wiki/Jam)', b"".join(page).decode()))
