package audit

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/url"
	"regexp"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const hidden = "(hidden)"

// secretPattern matches keys and tokens that a client put into the wrong field.
var secretPattern = regexp.MustCompile(`(hf[a-z]_|whsec_|eyJ)[\w+/=.-]{16,}`)

// redactor removes secrets and personal values. A value is hidden unless its protobuf field has an audit option (options.AuditMark), so
// a new field cannot leak.
type redactor struct{ salt string }

func (s *service) redactor() redactor {
	c := &s.Node.Topology().Cluster
	return redactor{salt: clusterid.Parse(cmp.Or(c.AuditOrigin, c.ID)).Origin} // keeps pseudonyms stable across restores and recoveries
}

// sanitize truncates text, makes it valid UTF-8 and redacts known secret formats.
func sanitize(text string) string {
	return strings.ToValidUTF8(secretPattern.ReplaceAllString(text[:min(len(text), serve.MaxFieldBytes)], hidden), "?")
}

// pseudonym replaces an id with a salted hash, so that records can be searched by id although they do not contain the id.
func (r redactor) pseudonym(id string) string {
	if id == "" || id == "*" {
		return id
	}
	return fmt.Sprintf("#%.8x", sha256.Sum256([]byte(r.salt+"\x00"+id)))
}

// target returns the redacted name of the resource that a call acts on.
func (r redactor) target(c *serve.Call) string {
	if c.PlainNames {
		return sanitize(strings.Join(c.Names, ", "))
	}
	if c.Request == nil {
		return ""
	}

	var parts []string
	req := c.Request.ProtoReflect()
	for _, f := range targetFields(req) {
		text := textOf(req, f.Name())
		if f.Name() == "env" { // an empty env means the default environment
			text = cmp.Or(text, "default")
		}
		if text != "" && f.Kind() != protoreflect.BoolKind {
			parts = append(parts, r.text(auditMarkOf(f), text))
		}
	}

	return sanitize(strings.Join(parts, "/"))
}

// partsOf splits a JSON pointer.
func partsOf(pointer string) []string { return strings.Split(pointer, "/")[1:] }

// json redacts the value at a JSON pointer.
func (r redactor) json(schema change.Schema, pointer, text string) string {
	d := json.NewDecoder(strings.NewReader(text))
	d.UseNumber()

	var v any
	if d.Decode(&v) != nil {
		return ""
	}
	return change.JSON(r.value(schema, partsOf(pointer), v))
}

// redactedPath truncates a JSON pointer before its first client-chosen key.
func redactedPath(schema change.Schema, pointer string) string {
	parts := partsOf(pointer)
	shown := ""
	for i, part := range parts {
		if schema.HasDynamicKeys(parts[:i]) {
			break
		}
		shown += "/" + part
	}
	return sanitize(shown)
}

// value redacts a decoded JSON value recursively and in place.
func (r redactor) value(schema change.Schema, path []string, value any) any {
	switch v := value.(type) {
	case json.Number:
		if shown := r.text(schema.Mark(path, v), v.String()); shown != v.String() {
			return shown
		}
	case string:
		return r.text(schema.Mark(path, v), v)
	case map[string]any:
		if schema.HasDynamicKeys(path) {
			return hidden
		}
		for name := range v {
			v[name] = r.value(schema, append(path, name), v[name])
		}
	case []any:
		if schema.HasDynamicKeys(path) {
			return hidden
		}
		for i := range v {
			v[i] = r.value(schema, append(path, "0"), v[i])
		}
	}

	return value
}

// text redacts one string according to its audit mark.
func (r redactor) text(mark options.AuditMark, text string) string {
	if text == "" {
		return ""
	}

	switch mark {
	case options.AuditMark_SHOWN, options.AuditMark_TARGET, options.AuditMark_SCOPE:
		return sanitize(text)
	case options.AuditMark_PSEUDONYM, options.AuditMark_PSEUDONYM_TARGET:
		return r.pseudonym(text)
	case options.AuditMark_HOST:
		if u, err := url.Parse(text); err == nil && u.Host != "" {
			return sanitize(u.Scheme + "://" + u.Host + "/" + hidden)
		}
	}

	return hidden
}
