package policy

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
)

// Request holds the fields of a check that limits can count by.
type Request struct {
	Client, APIKey, IP, Region, Resource string
	// Policies lists, by id or name, the policies to apply. If it is empty, the policies are chosen by their assignments.
	Policies []string

	subjectKey string // cached result of SubjectKey
}

// The dimensions: the request fields that a policy can count by. A scope is a bit set of dimensions, in the order of
// dimNames.
const (
	dimClient = 1 << iota
	dimAPIKey
	dimIP
	dimRegion
	dimResource
)

var dimNames = [...]string{"client", "api_key", "ip", "region", "resource"}

// ParseScope returns the canonical form of a scope such as "client" or "client+resource".
func ParseScope(scope string) (string, error) {
	bits, err := scopeBits(scope)
	if err != nil {
		return "", err
	}

	var names []string
	for i, name := range dimNames {
		if bits&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return strings.Join(names, "+"), nil
}

// scopeBits parses a scope into a bit set of dimensions.
func scopeBits(scope string) (int, error) {
	bits := 0
	for name := range strings.SplitSeq(scope, "+") {
		i := slices.Index(dimNames[:], name)
		if i < 0 || bits&(1<<i) != 0 {
			return 0, fmt.Errorf("scope %q: use client, api_key, ip, region or resource, or several joined with +", scope)
		}
		bits |= 1 << i
	}
	return bits, nil
}

// dims returns the bit set of the request's non-empty fields.
func (req *Request) dims() int {
	given := 0
	for i, v := range req.values() {
		if v != "" {
			given |= 1 << i
		}
	}
	return given
}

func (req *Request) values() [len(dimNames)]string {
	return [...]string{req.Client, req.APIKey, req.IP, req.Region, req.Resource}
}

// subject returns the index of the first field that is set. Its value determines the shard to which an SDK sends the request.
func (req *Request) subject() int {
	for i, v := range req.values() {
		if v != "" {
			return i
		}
	}
	return 0
}

// SubjectKey returns the routing key of the request's subject (its first non-empty field), such as "client:ann".
func (req *Request) SubjectKey() string {
	if req.subjectKey == "" {
		i := req.subject()
		req.subjectKey = dimNames[i] + ":" + req.values()[i]
	}
	return req.subjectKey
}

// Describe returns the request's values for the fields of a scope in human-readable form, separated by spaces. An API key is
// a secret, so it is replaced by the start of its SHA-256 hash.
func (req *Request) Describe(scope string) string {
	bits, _ := scopeBits(scope) // the scope of a policy is valid
	values := make([]string, 0, len(dimNames))
	for i, v := range req.values() {
		if bits&(1<<i) == 0 {
			continue
		}

		if 1<<i == dimAPIKey {
			sum := sha256.Sum256([]byte(v))
			v = "sha256:" + hex.EncodeToString(sum[:8])
		}
		values = append(values, v)
	}
	return strings.Join(values, " ")
}
