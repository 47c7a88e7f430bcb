"""A producer and a worker over gRPC. Usage: over_grpc.py enqueue ADDRESS | work"""

import json
import os
import pathlib
import sys
import time

import grpc

# grpc compiles the .proto files that it finds in sys.path. An application would generate the code in its build.
sys.path.append(str(pathlib.Path(__file__).resolve().parents[3] / "api/proto"))
NewTask = grpc.protos("holdfast/queues/v1/task.proto").NewTask
pb, services = grpc.protos_and_services("holdfast/queues/v1/tasks.proto")
tasks = services.TasksStub(grpc.insecure_channel(os.environ.get("HOLDFAST_ADDR", "127.0.0.1:7400")))


def handle(payload):
    print("welcome,", payload["to"], flush=True)
    return {"sent": True}


def report(method, request):
    """Repeating is safe: the lease token lets only one report take effect."""
    for _ in range(30):
        try:
            method(request, timeout=10)
            return
        except grpc.RpcError as error:
            print(f"cannot report: {error.details()}", file=sys.stderr)
            refused = error.code() in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.PERMISSION_DENIED)
            if refused and isinstance(request, pb.CompleteRequest):  # another attempt would repeat the work and be refused again
                reason = f"the completion was refused: {error.details()}"
                return report(tasks.Fail, pb.FailRequest(task_id=request.task_id, lease_token=request.lease_token, error=reason, permanent=True))
            if refused or error.code() == grpc.StatusCode.ABORTED:  # ABORTED: the lease was lost
                return
            time.sleep(1)


def work():
    request = pb.LeaseRequest(queues=["mail"], types=["welcome"], worker_id="python", lease_seconds=30, wait_seconds=20)
    while True:
        try:
            leased = tasks.Lease(request, timeout=40)
        except grpc.RpcError as error:
            print(f"cannot lease: {error.details()}", file=sys.stderr)
            time.sleep(1)
            continue
        for task in leased.tasks:
            lease = {"task_id": task.task_id, "lease_token": task.lease_token}
            try:
                result = json.dumps(handle(json.loads(task.payload))).encode()
            except Exception as error:
                report(tasks.Fail, pb.FailRequest(error=repr(error), **lease))
            else:
                report(tasks.Complete, pb.CompleteRequest(result=result, **lease))


match sys.argv[1:]:
    case ["enqueue", to]:
        print(tasks.Enqueue(NewTask(queue="mail", type="welcome", payload=json.dumps({"to": to}).encode()), timeout=10).task_id)
    case ["work"]:
        work()
    case _:
        sys.exit(__doc__)
