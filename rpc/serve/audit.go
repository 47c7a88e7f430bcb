package serve

import "google.golang.org/protobuf/reflect/protoreflect"

// AuditClass determines whether and how the audit log records an operation. Denied requests are recorded in every
// class. The request fields that may appear in the log are marked in the .proto file; see holdfast.v1.AuditMark.
type AuditClass uint8

// The audit classes.
const (
	// Traffic is for the high-volume calls of applications. They are not recorded.
	Traffic AuditClass = iota + 1
	// DataRead is for reads of personal data. They are recorded asynchronously.
	DataRead
	// DataChange is for changes to individual items for which someone may be held accountable. They are recorded
	// asynchronously.
	DataChange
	// ConfigChange is for administrative changes. The request waits until the catalog has stored its audit record,
	// which is too slow for application traffic.
	ConfigChange
)

// AuditGetter identifies the method that reads the target of a ConfigChange. The audit log calls it before and after the change
// to record a diff.
type AuditGetter struct {
	// Method is a full gRPC method name. The fields that identify the target are copied from the change's request into this method's
	// request.
	Method string
	// List is the repeated response field that contains the target, if the method returns a list.
	List protoreflect.Name
}

// WithAuditDiff returns a copy of o whose audit diff is computed by reading the target with the given method; see AuditGetter.
// Operations that announce a change.Plan do not need it.
func (o Op) WithAuditDiff(method string) Op {
	o.getter = AuditGetter{Method: method}
	return o
}

// WithAuditDiffInList is like WithAuditDiff, for a method that returns the target in a list.
func (o Op) WithAuditDiffInList(method string, list protoreflect.Name) Op {
	o.getter = AuditGetter{Method: method, List: list}
	return o
}

// WithPlainNames returns a copy of o which declares that its resource names (the names that grants match) are not
// personal data, so the audit log may show them. It is for requests whose fields have no audit option, such as those of
// third-party protocols.
func (o Op) WithPlainNames() Op {
	o.plainNames = true
	return o
}
