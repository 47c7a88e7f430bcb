package audit

import (
	"strings"

	state "github.com/holdfastdb/holdfast/fsm/security/audit"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// traffic is the kind of operations that are recorded only when they are denied.
const traffic = "traffic"

// withoutCatalog is the only repair that works while the catalog is unavailable. It does not wait for its record.
const withoutCatalog = "cluster.TransferLeader"

// logIn is a login to the console. It is not an operation of the API.
const logIn = "keys.LogIn"

// class says how some operations of an area are recorded.
type class struct {
	area   access.Area
	kind   string
	names  string // separated by commas
	getter getter
}

// operations classifies every operation, by nameOf. A test fails if one is missing. Operations of the kind Config
// wait for the catalog, so those that applications call for single items must have the kind Data.
var operations = index([]class{
	{access.Cluster, traffic, "Status, Health, Events, Plan, ClusterMap, Frames, QueryMetrics", getter{}},
	{access.Cluster, state.Read, "Inspect, Profile", getter{}},
	{access.Cluster, state.Config, "Drain, Undrain, RemoveNode, Configure, TransferLeader, SplitShard", getter{}},

	{access.Keys, traffic, "ListKeys, WhoAmI, ListLogins", getter{}},
	{access.Keys, state.Data, "EndLogin", getter{}},
	{access.Keys, state.Config, "CreateKey, RotateKey, RevokeKey", getter{"/holdfast.keys.v1.Keys/ListKeys", "keys"}},

	{access.Everything, state.Config, "Backup", getter{}}, // no data leaves before the record is stored

	{access.Audit, traffic, "GetRetention, ListProtections, ListApprovals, GetApproval", getter{}},
	{access.Audit, state.Read, "ListRecords", getter{}},
	{access.Audit, state.Config, "Protect, Unprotect, Approve, Reject", getter{}},
	{access.Audit, state.Config, "SetRetention", getter{method: "/holdfast.audit.v1.Audit/GetRetention"}},

	{access.Everything, traffic, "ClearGroup, LoadRows, GetRestore", getter{}},
	{access.Everything, state.Config, "BeginRestore, FinishRestore, ResumeDeliveries", getter{}},

	{access.Limits, traffic, `Check, Reserve, Commit, Refund, Release, Lease, Record, Peek, Status, Top, ShouldRateLimit, POST /json,
		GetPolicy, ListPolicies, ListClients, PolicyHistory, ListEnvoy`, getter{}},
	{access.Limits, state.Data, "Reset", getter{}},
	{access.Limits, state.Config, "CreatePolicy, UpdatePolicy, DeletePolicy, AssignClients, UnassignClients, ApplyPolicies, ImportEnvoy, DeleteEnvoy", getter{}},

	{access.Sessions, traffic, `Create, Refresh, Rotate, Logout, SetAttributes, Save, Drop, Validate, FindSaved, Stats, ListPolicies,
		ListSigns, ListReceivers, GET /.well-known/jwks.json`, getter{}},
	{access.Sessions, state.Read, "Get, List, History, Search, ScanSaved, Follow", getter{}},
	{access.Sessions, state.Data, "Revoke, RevokeUser, EraseUser, ClearFlag, RequireStepUp", getter{}},
	{access.Sessions, state.Config, "PutPolicy, SetLogoutKey, RevokeMatching", getter{}},
	{access.Sessions, state.Config, "PutReceiver, DeleteReceiver", getter{"/holdfast.sessions.v1.LogoutNotices/ListReceivers", "receivers"}},

	{access.Links, traffic, "Create, CreateBatch, Resolve, QRCode, Stats, GetDomain, ListDomains", getter{}},
	{access.Links, state.Read, "Search, ListUser, Export, StatsCSV", getter{}},
	{access.Links, state.Data, "Update, Delete, EraseUser, DeleteStats", getter{}},
	{access.Links, state.Config, "TakeDown", getter{method: "/holdfast.links.v1.Links/Resolve"}},
	{access.Links, state.Config, "AddDomain, ClaimDomain, VerifyDomain, UpdateDomain, DeleteDomain", getter{method: "/holdfast.links.v1.Domains/GetDomain"}},

	{access.Flags, traffic, `Get, List, History, Explain, GetSegment, ListSegments, SegmentHistory, ListSets, Watch, ListWebhooks,
		ReportUsage, GetUsage, ListStale, ListExperiments, GetResults, Expose, Convert, ResolveBoolean, ResolveString, ResolveInt,
		ResolveFloat, ResolveObject, EventStream, SyncFlags, FetchAllFlags, GetMetadata, ExplainAll, ListCopies`, getter{}},
	{access.Flags, state.Read, "Export", getter{}},
	{access.Flags, state.Config, `Put, Delete, Kill, Revert, Promote, PutSegment, DeleteSegment, RevertSegment, Apply, SetSplit,
		POST /api/v1/flags/{project}/{key}/guard`, getter{}},
	{access.Flags, state.Config, "PutWebhook, DeleteWebhook", getter{"/holdfast.flags.v1.FlagWebhooks/ListWebhooks", "webhooks"}},
	{access.Flags, state.Config, "StartExperiment, StopExperiment, DeleteExperiment", getter{"/holdfast.flags.v1.Experiments/ListExperiments", "experiments"}},

	{access.Queues, traffic, `Enqueue, EnqueueBatch, Lease, Wait, Complete, Fail, Extend, Release, Submit, GetWorkflow, GetQueue,
		ListQueues, GetJob, Preview`, getter{}},
	{access.Queues, state.Read, "GetTask, GetDependency, ListTasks, ListDead, GetSchedule, ListSchedules", getter{}},
	{access.Queues, state.Data, "Cancel, Retry, DeleteTask, CancelWorkflow", getter{}},
	{access.Queues, state.Config, "StartJob, Redrive, Discard, StopJob", getter{}},
	{access.Queues, state.Config, "Configure, DeleteQueue, Pause, Resume", getter{method: "/holdfast.queues.v1.Queues/GetQueue"}},
	{access.Queues, state.Config, "PutSchedule, DeleteSchedule, PauseSchedule, ResumeSchedule", getter{method: "/holdfast.queues.v1.Schedules/GetSchedule"}},
})

func index(classes []class) map[string]class {
	m := make(map[string]class)
	for _, c := range classes {
		for name := range strings.SplitSeq(c.names, ",") {
			m[string(c.area)+"."+strings.TrimSpace(name)] = c
		}
	}
	return m
}

func nameOf(op serve.Info) string { return string(op.Area) + "." + op.Name }

// kindOf returns the kind of an operation's records. An operation that was forgotten is recorded.
func kindOf(op serve.Info) string {
	if c, ok := operations[nameOf(op)]; ok {
		return c.kind
	}
	if nameOf(op) == logIn {
		return state.Data
	}
	if op.Role == serve.Read {
		return state.Read
	}
	return state.Config
}
