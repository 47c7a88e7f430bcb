package catalog

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// The API keys that rate-limit policies are assigned to are secrets, so the catalog stores their hashes. Below FieldsLevel, keys were
// stored in plain text, and could not be told from other names. OpHashAPIKeys therefore hashes every name of unknown field in a policy
// that counts, or has counted, by API key. Such an assignment still matches the same checks.

// FieldsLevel is the feature level from which an assignment has a Field, and API keys are stored as hashes.
const FieldsLevel = fsm.MessagesLevel

const (
	// KeyHashPrefix begins the stored name of an API key. It differs from the usual "sha256:", with which applications may begin the
	// values that they send in place of their keys.
	KeyHashPrefix = "key-sha256:"
	// KeyHashBytes is the length of the stored name of an API key.
	KeyHashBytes = len(KeyHashPrefix) + 2*sha256.Size
	// AfterKeyHashes sorts after the stored names of all API keys.
	AfterKeyHashes = KeyHashPrefix + "g"
)

// AppendKeyHash appends the name under which an API key is stored: KeyHashPrefix and the key's SHA-256 hash in hex.
func AppendKeyHash(dst []byte, key string) []byte {
	var buf [128]byte // avoids an allocation for keys of usual length
	sum := sha256.Sum256(append(buf[:0], key...))
	return hex.AppendEncode(append(dst, KeyHashPrefix...), sum[:])
}

// KeyHash returns the name under which an API key is stored.
func KeyHash(key string) string { return string(AppendKeyHash(nil, key)) }

// IsKeyHash reports whether name has the form of a result of KeyHash.
func IsKeyHash(name string) bool {
	digits, ok := strings.CutPrefix(name, KeyHashPrefix)
	return ok && len(name) == KeyHashBytes && strings.Trim(digits, "0123456789abcdef") == ""
}

// AcceptsAPIKeys reports whether the names in the policy's assignments can be API keys.
func (p *Policy) AcceptsAPIKeys() bool {
	return strings.HasPrefix(p.Scope, "api_key") // a scope that includes the client begins with it
}

// mayBePlainKey reports whether a name of unknown field, in an assignment to p, may be an API key in plain text.
func (p *Policy) mayBePlainKey(name string) bool {
	// Addresses and networks must stay readable, because they are matched by prefix.
	return p.AcceptsAPIKeys() && name != Everyone && !IsKeyHash(name) && !p.isNetwork(name)
}

// PolicyVersions lists the known versions of a policy, oldest first. An assignment outlives a change of the scope, so any of them
// can have given a name its meaning.
type PolicyVersions []Policy

// MayBePlainKey reports whether a name of unknown field may be an API key in plain text. That is true of most names if no version
// is known.
func (v PolicyVersions) MayBePlainKey(name string) bool {
	if len(v) == 0 {
		return name != Everyone && !IsKeyHash(name)
	}
	return !v[len(v)-1].isNetwork(name) && slices.ContainsFunc(v, func(p Policy) bool { return p.mayBePlainKey(name) })
}

// VersionsOf returns the versions of the policies, also deleted ones, that have had the given id or name. r is a view of the
// catalog's keys.
func VersionsOf(r kv.Reader, idOrName string) (versions PolicyVersions, _ error) {
	c, _, err := get[Cluster](r, []byte(keyCluster))
	if err != nil {
		return nil, err
	}

	for i := range c.Policies {
		_, own, err := readHistory(r, i+1)
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(own, func(p Policy) bool { return p.Name == idOrName || p.ID() == idOrName }) {
			versions = append(versions, own...)
		}
	}
	return versions, nil
}

// readHistory returns the history of a policy, which may have been deleted, and its versions.
func readHistory(r kv.Reader, number uint32) (history []numberedEntry, versions PolicyVersions, _ error) {
	prefix := numberedKey(prefixHistory, number)
	err := each(r, prefix, numberedKey(prefixHistory, number+1), func(key []byte, a AuditEntry) bool {
		history = append(history, numberedEntry{binary.BigEndian.Uint32(key[len(prefix):]), a})
		if a.Policy != nil {
			versions = append(versions, *a.Policy)
		}
		return true
	})
	if err != nil {
		return nil, nil, err
	}

	current, exists, err := get[Policy](r, numberedKey(prefixPolicy, number))
	if exists {
		versions = append(versions, current)
	}
	return history, versions, err
}

// maxHashedPerCommand is the maximum number of assignments that one OpHashAPIKeys changes.
const maxHashedPerCommand = 5000

// plainKeys lists the records of one policy that may contain an API key in plain text.
type plainKeys struct {
	assignments []Assignment // at most maxHashedPerCommand
	history     []numberedEntry
}

// numberedEntry is an entry of a policy's history, with its position.
type numberedEntry struct {
	number uint32
	AuditEntry
}

func (k *plainKeys) isEmpty() bool { return len(k.assignments) == 0 && len(k.history) == 0 }

// findPlainKeys searches the assignments and the history of a policy, which may have been deleted.
func findPlainKeys(r kv.Reader, number uint32) (found plainKeys, _ error) {
	history, versions, err := readHistory(r, number)
	if err != nil || !slices.ContainsFunc(versions, func(p Policy) bool { return p.AcceptsAPIKeys() }) {
		return found, err
	}

	// A name stays readable if the history shows that it was no key when it was first assigned, and the policy's scope has not made
	// it one since.
	isKey := make(map[string]bool)
	since := versions // from the version that was current at an entry; the oldest known one stands in for earlier ones
	seen := 0
	for _, e := range history {
		if e.Policy != nil {
			since = versions[seen:]
			seen++
			continue
		}

		name, _ := splitSummary(e.Detail)
		if e.Field != "" || name == noClients {
			continue
		}

		if _, known := isKey[name]; !known && e.Action == "assign" {
			isKey[name] = since.MayBePlainKey(name)
		} else if !known {
			isKey[name] = versions.MayBePlainKey(name)
		}
		if isKey[name] {
			found.history = append(found.history, e)
		}
	}

	found.assignments, err = plainAssignments(r, number, func(name string) bool {
		if key, known := isKey[name]; known {
			return key
		}
		return versions.MayBePlainKey(name)
	})
	return found, err
}

// plainAssignments returns up to maxHashedPerCommand assignments of unknown field to a policy, for whose names mayBeKey is true.
func plainAssignments(r kv.Reader, policy uint32, mayBeKey func(name string) bool) (list []Assignment, _ error) {
	prefix := numberedKey(prefixClients, policy)
	var readErr error
	visit := func(key []byte, _ Empty) bool {
		var a Assignment
		a, _, readErr = FindAssignment(r, policy, string(key[len(prefix):]))
		if readErr == nil && a.Field == "" && mayBeKey(a.Client) {
			list = append(list, a)
		}
		return readErr == nil && len(list) < maxHashedPerCommand
	}

	// Skip the hashes, of which there can be millions.
	err := each(r, prefix, clientKey(policy, KeyHashPrefix), visit)
	if err == nil && readErr == nil && len(list) < maxHashedPerCommand {
		err = each(r, clientKey(policy, AfterKeyHashes), numberedKey(prefixClients, policy+1), visit)
	}
	if err != nil {
		return nil, err
	}
	return list, readErr
}

// splitSummary splits the result of summary into the first client and the text that follows it.
func splitSummary(text string) (client, rest string) {
	if i := strings.LastIndex(text, " and "); i > 0 && strings.HasSuffix(text, " more") {
		return text[:i], text[i:]
	}
	return text, ""
}

// PoliciesWithPlainKeys returns the numbers of the policies for which OpHashAPIKeys has work to do, and the catalog's revision. It
// considers only what has changed after the revision since. r is a view of the catalog's keys.
func PoliciesWithPlainKeys(r kv.Reader, since uint64) (numbers []uint32, revision uint64, _ error) {
	candidates, revision, err := changedPolicies(r, since)
	if err != nil {
		return nil, since, err
	}

	slices.Sort(candidates)
	for _, number := range slices.Compact(candidates) {
		found, err := findPlainKeys(r, number)
		if err != nil {
			return nil, since, err
		}
		if !found.isEmpty() {
			numbers = append(numbers, number)
		}
	}
	return numbers, revision, nil
}

// changedPolicies returns the numbers of the policies that were changed after the revision since, or have got an assignment of unknown
// field. If the change feed does not reach back that far, it returns all numbers that were ever in use.
func changedPolicies(r kv.Reader, since uint64) (numbers []uint32, revision uint64, _ error) {
	changes, revision, err := Changes(r, since)
	if IsBehind(err) {
		c, _, err := get[Cluster](r, []byte(keyCluster))
		for i := range c.Policies {
			numbers = append(numbers, i+1)
		}
		return numbers, revision, err
	}
	if err != nil {
		return nil, since, err
	}

	for _, c := range changes {
		if c.Policy != 0 {
			numbers = append(numbers, c.Policy)
		}
		if c.Client == "" || c.Client == Everyone {
			continue
		}

		list, err := AssignmentsOf(r, c.Client)
		if err != nil {
			return nil, since, err
		}
		for _, a := range list {
			if a.Field == "" {
				numbers = append(numbers, a.Policy)
			}
		}
	}
	return numbers, revision, nil
}

// hashAPIKeys replaces the names that may be API keys with their hashes, in the assignments and the history of the policy whose number
// is in the request. It returns true if it must be repeated, because more assignments may be left.
func hashAPIKeys(tx *fsm.Tx, req *Body[uint32]) (more Body[bool], _ error) {
	found, err := findPlainKeys(tx, req.V)
	if err != nil || found.isEmpty() {
		return more, err
	}

	for _, a := range found.assignments {
		if err := hashAssignment(tx, a); err != nil {
			return more, err
		}
	}

	for _, e := range found.history {
		name, rest := splitSummary(e.Detail)
		e.Detail = KeyHash(name) + rest
		set(tx, binary.BigEndian.AppendUint32(numberedKey(prefixHistory, req.V), e.number), e.AuditEntry)
	}

	more.V = len(found.assignments) == maxHashedPerCommand
	return more, clearChanges(tx)
}

// hashAssignment moves an assignment to the hash of its name. An assignment that the hash already has is newer, and wins.
func hashAssignment(tx *fsm.Tx, a Assignment) error {
	plain := a.Client
	a.Client = KeyHash(plain)
	_, superseded, err := FindAssignment(tx, a.Policy, a.Client)
	if err != nil {
		return err
	}

	if superseded {
		err = addToTotal(tx, List{ClientsOf: a.Policy}, -1)
	} else {
		set(tx, assignmentKey(a.Client, a.Policy), a)
		set(tx, clientKey(a.Policy, a.Client), Empty{})
	}

	tx.Delete(assignmentKey(plain, a.Policy))
	tx.Delete(clientKey(a.Policy, plain))
	return err
}

// replacedHashes returns the hashes under which a policy has assignments of unknown field for the names. An assignment of these names
// to field replaces them, because they would otherwise keep matching every field, and take precedence.
func replacedHashes(r kv.Reader, policy uint32, field string, names []string) (hashes []string, _ error) {
	if field == "" {
		return nil, nil
	}

	for _, name := range names {
		if name == Everyone || IsKeyHash(name) {
			continue
		}

		hash := KeyHash(name)
		a, found, err := FindAssignment(r, policy, hash)
		if err != nil {
			return nil, err
		}
		if found && a.Field == "" && !slices.Contains(names, hash) {
			hashes = append(hashes, hash)
		}
	}
	return hashes, nil
}

// clearChanges deletes the change feed, which contains the names of assignments, and makes its readers reload all records.
func clearChanges(tx *fsm.Tx) error {
	c, err := cluster(tx)
	if err != nil {
		return err
	}

	changes, err := under[Change](tx, prefixChange)
	if err != nil {
		return err
	}
	for _, ch := range changes {
		tx.Delete(numberedKey(prefixChange, uint32(ch.Revision%MaxChanges)))
	}

	c.Revision += MaxChanges + 1
	set(tx, []byte(keyCluster), c)
	return nil
}

// AnyHashOfUnknownField reports whether an assignment has a hash as its name and no Field. r is a view of the catalog's keys.
func AnyHashOfUnknownField(r kv.Reader) (found bool, _ error) {
	err := each(r, []byte(prefixAssignment+KeyHashPrefix), []byte(prefixAssignment+AfterKeyHashes), func(_ []byte, a Assignment) bool {
		found = a.Field == ""
		return !found
	})
	return found, err
}
