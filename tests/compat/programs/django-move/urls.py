from django.contrib.auth.models import Group, User
from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt


@csrf_exempt
@transaction.atomic
def users(request):
    if request.method == "GET":
        return HttpResponse(str(User.objects.filter(groups__name="customers").count()))
    user = User.objects.create(username=request.POST["name"])
    user.groups.add(Group.objects.get_or_create(name="customers")[0])
    return HttpResponse(status=201)


urlpatterns = [path("", users)]
