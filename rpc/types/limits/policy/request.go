package policy

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
)

// Request has the values of a request by which limits count.
type Request struct {
	Client, APIKey, IP, Region, Resource string
	// Policies has ids or names of policies to apply instead of those that match.
	Policies []string

	subjectKey string // cached result of SubjectKey
}

// Fields of a request, as bits of a scope.
const (
	dimClient = 1 << iota
	dimAPIKey
	dimIP
	dimRegion
	dimResource
)

var dimNames = [...]string{"client", "api_key", "ip", "region", "resource"}

// ParseScope returns the standard form of a scope such as "client" or "client+resource".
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

// dims returns the fields that the request has, as bits of a scope.
func (q *Request) dims() int {
	given := 0
	for i, v := range q.values() {
		if v != "" {
			given |= 1 << i
		}
	}
	return given
}

func (q *Request) values() [len(dimNames)]string {
	return [...]string{q.Client, q.APIKey, q.IP, q.Region, q.Resource}
}

// subject returns the index of the first field that is set. Its value determines the shard that decides on the request.
func (q *Request) subject() int {
	for i, v := range q.values() {
		if v != "" {
			return i
		}
	}
	return 0
}

// first returns the value of the first field of a scope.
func (q *Request) first(scope int) string {
	for i, v := range q.values() {
		if scope&(1<<i) != 0 {
			return v
		}
	}
	return ""
}

// SubjectKey returns the routing key of the shard that decides on the request.
func (q *Request) SubjectKey() string {
	if q.subjectKey == "" {
		i := q.subject()
		q.subjectKey = dimNames[i] + ":" + q.values()[i]
	}
	return q.subjectKey
}

// Describe returns the values of a scope for people to read, separated by spaces. An API key is a secret, so it is
// replaced by the start of its SHA-256 hash.
func (q *Request) Describe(scope string) string {
	bits, _ := scopeBits(scope) // the scope of a policy is valid
	values := make([]string, 0, len(dimNames))
	for i, v := range q.values() {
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
