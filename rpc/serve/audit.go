package serve

import "google.golang.org/protobuf/reflect/protoreflect"

// AuditClass says what the audit log records of an operation. Denials are recorded in every class. Which fields of a
// request it may show is marked in the .proto file; see holdfast.v1.AuditMark.
type AuditClass uint8

// The classes.
const (
	// Traffic is not recorded. It is for what applications call all the time.
	Traffic AuditClass = iota + 1
	// DataRead is for reads of personal data. They are recorded in the background.
	DataRead
	// DataChange is for changes of single items that a person may have to answer for. They are recorded in the background.
	DataChange
	// ConfigChange waits until the catalog has stored its record. So it is too slow for the calls of applications.
	ConfigChange
)

// Getter reads the target of a ConfigChange before and after it, so that the audit log can show the difference.
type Getter struct {
	// Method is a full gRPC name. Its request gets the fields that name the target in the request of the change.
	Method string
	// List is the field of the response that has the target, if the method returns many.
	List protoreflect.Name
}

// ComparedBy returns an operation whose target a method returns. Operations that announce a change.Plan need none.
func (o Op) ComparedBy(method string) Op {
	o.getter = Getter{Method: method}
	return o
}

// ComparedIn is like ComparedBy, for a method that returns the target in a list.
func (o Op) ComparedIn(method string, list protoreflect.Name) Op {
	o.getter = Getter{Method: method, List: list}
	return o
}

// WithPlainNames returns an operation whose names in grants identify no person, so that the audit log may show them. It
// is for requests without marked fields, for example in a foreign protocol.
func (o Op) WithPlainNames() Op {
	o.plainNames = true
	return o
}
