package kv

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"
)

// TypeID identifies this data type in request frames and in stored data.
const TypeID = 16

// Operation codes in request frames. Commands begin at 1, and queries at 64.
const (
	OpSet       = 1
	OpDelete    = 2
	OpIncrement = 3
	OpExpire    = 4
	OpGet       = 64
)

// Limits of an entry. MaxKeyBytes applies to the binary key, whose text can be three times as long.
const (
	Databases     = 16
	MaxKeyBytes   = 1 << 10
	MaxValueBytes = 192 << 10
)

// FormatKey returns the text that names a binary key of a database in requests, grants and lists; the service KV describes it.
// Rows are stored under this text, so the function never changes.
func FormatKey(database int, key string) string {
	text := escape(key)

	// The path of a URL cannot be empty or end in a dot segment, and a leading @ would be mistaken for a database.
	if database != 0 || text == "" || text == "." || text == ".." || text[0] == '@' {
		return "@" + strconv.Itoa(database) + "/" + text
	}
	return text
}

func escape(key string) string {
	const hexDigits = "0123456789ABCDEF"

	var text []byte // stays nil if nothing is escaped
	copied := 0
	for i := 0; i < len(key); {
		r, size := utf8.DecodeRuneInString(key[i:])
		isControl := r < ' ' || (r >= 0x7f && r <= 0x9f)
		isInvalid := r == utf8.RuneError && size == 1
		if !isControl && !isInvalid && r != '~' {
			i += size
			continue
		}

		text = append(text, key[copied:i]...)
		text = append(text, '~', hexDigits[key[i]>>4], hexDigits[key[i]&0xf])
		i++
		copied = i
	}

	if text == nil {
		return key
	}
	return string(text) + key[copied:]
}

// The errors do not quote the key, which may be a session id.
var (
	errDatabase = errors.New(`a key that begins with "@" must begin with its database, from "@0/" to "@15/"`)
	errEscape   = errors.New(`in a key, write "~", control characters and bytes that are not UTF-8, and nothing else, ` +
		`as "~" and two upper-case hexadecimal digits, such as "~7E" for "~"`)
	errDefaultDatabase = errors.New(`a key of database 0 has the prefix "@0/" if, and only if, it is empty, "." or "..", or begins with "@"`)
)

// ParseKey is the inverse of FormatKey. It returns an error if the key is too long, or if FormatKey would spell it differently:
// with a second spelling, a client could evade the pattern of a grant.
func ParseKey(text string) (database int, key string, err error) {
	if text == "" {
		return 0, "", errors.New("key is required")
	}

	number, escaped := cutDatabase(text)
	if text[0] == '@' {
		database, err = strconv.Atoi(number)
		if err != nil || database < 0 || database >= Databases || strconv.Itoa(database) != number {
			return 0, "", errDatabase
		}
	}

	key = unescape(escaped)
	switch {
	case len(key) > MaxKeyBytes:
		return 0, "", fmt.Errorf("key has %d bytes, the maximum is %d", len(key), MaxKeyBytes)
	case escape(key) != escaped:
		return 0, "", errEscape
	case database == 0 && FormatKey(0, key) != text:
		return 0, "", errDefaultDatabase
	}
	return database, key, nil
}

// cutDatabase splits the text of a key after its database prefix. number is empty if there is no prefix.
func cutDatabase(text string) (number, escaped string) {
	if rest, hasAt := strings.CutPrefix(text, "@"); hasAt {
		if number, escaped, hasSlash := strings.Cut(rest, "/"); hasSlash {
			return number, escaped
		}
	}
	return "", text
}

// unescape leaves a malformed escape as it is.
func unescape(text string) string {
	if !strings.Contains(text, "~") {
		return text
	}

	key := make([]byte, 0, len(text))
	for i := 0; i < len(text); i++ {
		c := text[i]
		if c == '~' && i+2 < len(text) {
			if value, err := strconv.ParseUint(text[i+1:i+3], 16, 8); err == nil {
				c = byte(value)
				i += 2
			}
		}
		key = append(key, c)
	}
	return string(key)
}

// RoutingKeyOf returns the routing key for the text of a key, by the rule of Redis Cluster: the hash tag between the first "{" and
// the next "}" unless that is empty, and otherwise the whole key. The database makes no difference.
func RoutingKeyOf(text string) string {
	_, key := cutDatabase(text)
	_, rest, _ := strings.Cut(key, "{")
	if tag, _, isClosed := strings.Cut(rest, "}"); isClosed && tag != "" {
		return tag
	}
	return key
}

// RoutingKey returns the key that chooses the shard.
func (req *GetRequest) RoutingKey() string { return RoutingKeyOf(req.GetKey()) }

// RoutingKey returns the key that chooses the shard.
func (req *SetRequest) RoutingKey() string { return RoutingKeyOf(req.GetKey()) }

// RoutingKey returns the key that chooses the shard.
func (req *DeleteRequest) RoutingKey() string { return RoutingKeyOf(req.GetKey()) }

// RoutingKey returns the key that chooses the shard.
func (req *IncrementRequest) RoutingKey() string { return RoutingKeyOf(req.GetKey()) }

// RoutingKey returns the key that chooses the shard.
func (req *ExpireRequest) RoutingKey() string { return RoutingKeyOf(req.GetKey()) }

// RoutingKey returns the routing key that all actions share.
func (t *Transaction) RoutingKey() string {
	if len(t.GetActions()) == 0 {
		return ""
	}
	return RoutingKeyOf(t.Actions[0].Key)
}

// Bytes returns the entry's value, whether it is text or binary.
func (e *Entry) Bytes() []byte {
	if e != nil && e.Value != nil {
		return []byte(*e.Value)
	}
	return e.GetBinaryValue()
}
