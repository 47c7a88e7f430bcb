package metrics

// TypeID identifies this data type in stored data.
const TypeID = 14

// HeaderDatabase is the HTTP header that selects the metrics database of a request.
const HeaderDatabase = "X-Scope-OrgID"

// DefaultDatabase is used when a request specifies no database. As an exception, a client that has access to only one database uses
// that one.
const DefaultDatabase = "default"

// The priorities of a metric class. Under load, low-priority series keep only one sample per minute.
const (
	Normal = "normal"
	Low    = "low"
)

// The kinds of alert receivers.
const (
	Alertmanager = "alertmanager"
	Webhook      = "webhook"
)

// The states of recording rules, alerting rules and alerts.
const (
	Recording = "recording"
	Inactive  = "inactive"
	Pending   = "pending"
	Firing    = "firing"
)
