package main

// group is a set of messages that get the same generated methods. All messages of a file must be in one group.
type group struct {
	// features are the names of vtprotobuf's features.
	features []string
	// messages maps a file below api/proto/holdfast to message names. Messages used in their fields are included too.
	messages map[string][]string
	// pooled are the Go types for which a sync.Pool is generated.
	pooled []string
}

// wholeFile stands for all messages of a file.
var wholeFile []string

const pb = "github.com/holdfastdb/holdfast/api/pb/"

// skippedFolders lists the folders below api/proto/holdfast whose messages need no generated code. A folder that is neither here nor
// in a group is assumed to belong to a new data type, and all its messages are generated with the features in stateMachineFeatures.
var skippedFolders = []string{"activity", "backup", "files", "metrics", "monitor", "restore", "suggest", "users"}

// stateMachineFeatures are the features that package fsm/message needs.
var stateMachineFeatures = []string{"marshal", "size", "unmarshal"}

// groups lists the messages that need generated code: those that are stored by a state machine, whose bytes must not
// depend on the version of the protobuf library, and those that are encoded for every call on a hot path.
var groups = []group{
	// Frames and their most frequent operations. Decoded strings alias the frame's buffer instead of being copied.
	{
		features: []string{"marshal", "size", "unmarshal_unsafe", "pool"},
		messages: map[string][]string{
			"v1/data.proto":         {"FrameRequest", "FrameResponse"},
			"v1/packedframe.proto":  wholeFile,
			"v1/limit.proto":        wholeFile,
			"v1/sessionframe.proto": wholeFile,
		},
		pooled: []string{
			pb + "limits.CheckResponse", pb + "limits.LimitState",
			pb + "sessions.HeldValidation", pb + "sessions.HeldSession", pb + "sessions.SessionProfile",
		},
	},
	// Session and worker RPCs. The protobuf library decodes them, because vtprotobuf does not limit the nesting depth.
	{
		features: []string{"marshal", "size"},
		messages: map[string][]string{
			"v1/session.proto": {
				"CreateSessionRequest", "SessionTokens", "ValidateSessionRequest", "ValidateSessionResponse",
				"RefreshSessionRequest", "RotateSessionRequest", "LogoutRequest", "SetAttributesRequest",
				"SetAttributesResponse", "FollowRequest", "FollowResponse",
			},
			"queues/v1/tasks.proto": wholeFile,
		},
	},
	// Commands, results and rows of state machines; see package fsm/message.
	{
		features: stateMachineFeatures,
		messages: map[string][]string{
			"approvals/v1/approvals.proto": wholeFile,
			"audit/v1/audit.proto":         wholeFile,
			"keys/v1/keys.proto":           {"StoredLogin"},

			"sessions/v1/outbox.proto": wholeFile,

			"links/v1/links.proto":  {"CreateRequest", "ResolveRequest", "UpdateRequest", "DeleteRequest", "DeleteResponse", "Pointer"},
			"links/v1/shard.proto":  wholeFile,
			"links/v1/clicks.proto": wholeFile,

			"flags/v1/catalog.proto":     wholeFile,
			"flags/v1/usage.proto":       {"UsageReport", "Acknowledged", "ExposeRequest", "ConvertRequest", "Recorded"},
			"flags/v1/usage_state.proto": wholeFile,
			"flags/v1/webhooks.proto":    {"StoredWebhook"},
			"webhooks/v1/delivery.proto": wholeFile,

			"notifications/v1/template.proto": wholeFile,
			"notificationstate/v1/ops.proto":  wholeFile,
			"notificationstate/v1/rows.proto": wholeFile,

			"blobstate/v1/blobs.proto": wholeFile,
			"blobstate/v1/purge.proto": wholeFile,
			"filestate/v1/ops.proto":   wholeFile,
			"filestate/v1/rows.proto":  wholeFile,

			"queuestate/v1/beanstalk.proto":    wholeFile,
			"queuestate/v1/dependencies.proto": wholeFile,
			"queuestate/v1/ops.proto":          wholeFile,
			"queuestate/v1/outbox.proto":       wholeFile,
			"queuestate/v1/poll.proto":         wholeFile,
			"queuestate/v1/rows.proto":         wholeFile,
			"queuestate/v1/schedules.proto":    wholeFile,
			"queuestate/v1/sqs.proto":          wholeFile,
			"queuestate/v1/workflows.proto":    wholeFile,
		},
	},
}
