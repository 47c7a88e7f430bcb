package linkfile

import (
	"bytes"
	"encoding/hex"
	"errors"
	"regexp"
	"slices"
	"strings"
)

// sqlToken matches a comment, a quoted text or name, a word, or any other character.
var sqlToken = regexp.MustCompile(`^(?s:(?:--|#)[^\n]*|/\*.*?(?:\*/|$)|[xX]?'(?:[^'\\]|\\.|'')*'|"(?:[^"\\]|\\.|"")*"|` + "`[^`]*`" + `|\w+|.)`)

var sqlEscapes = strings.NewReplacer(
	`\0`, "\x00", `\b`, "\b", `\n`, "\n", `\r`, "\r", `\t`, "\t", `\Z`, "\x1a", `\\`, `\`, `\'`, `'`, `\"`, `"`, `''`, `'`,
)

// sqlScanner splits a MySQL dump into tokens.
type sqlScanner struct {
	data  []byte
	at    int    // offset of token
	token string // empty at the end
}

// scan moves to the next token that is not a comment, and reports whether there is one.
func (s *sqlScanner) scan() bool {
	for {
		s.at = skip(s.data, s.at+len(s.token), " \t\r\n")
		token := sqlToken.Find(s.data[s.at:])
		if s.token = string(token); !bytes.HasPrefix(token, []byte("--")) && !bytes.HasPrefix(token, []byte("#")) && !bytes.HasPrefix(token, []byte("/*")) {
			return s.token != ""
		}
	}
}

// is reports whether the current token is one of the upper-case words, ignoring the token's case.
func (s *sqlScanner) is(words ...string) bool {
	return slices.Contains(words, strings.ToUpper(s.token))
}

// value returns the current token with quotes, escapes and hex encoding removed. NULL is the empty string.
func (s *sqlScanner) value() string {
	switch t := s.token; {
	case s.is("NULL"):
		return ""
	case len(t) < 2:
	case t[0] == '\'' || t[0] == '"' || t[0] == '`':
		return sqlEscapes.Replace(t[1 : len(t)-1])
	case t[:2] == "0x" || t[1] == '\'':
		if b, err := hex.DecodeString(strings.TrimSuffix(t[2:], "'")); err == nil {
			return string(b)
		}
	}
	return s.token
}

// list reads a comma-separated list in parentheses, and returns the value of each element's first token, such as the name in a column
// definition. It returns nil if the list is unterminated.
func (s *sqlScanner) list() (values []string) {
	for depth, first := 1, true; s.scan(); {
		switch {
		case s.token == "(":
			depth++
		case s.token == ")":
			if depth--; depth == 0 {
				s.scan()
				return values
			}
		case s.token == ",":
			first = depth == 1
		case first && !s.is("_BINARY"):
			if first = false; !s.is("PRIMARY", "KEY", "UNIQUE", "INDEX", "FULLTEXT", "CONSTRAINT") {
				values = append(values, s.value())
			}
		}
	}

	return nil
}

// readSQL reads the rows that a dump inserts into the YOURLS links table, which is any table whose name ends in "url".
func readSQL(data []byte, emit emitFunc) {
	s := &sqlScanner{data: data}
	columns := make(map[string][]string) // column names by table, read from the dump because plugins add columns
	rows := 0
	for s.scan() {
		if !s.is("CREATE", "INSERT", "REPLACE") {
			continue
		}

		table := ""
		for s.scan() && !s.is("(", "VALUES", ";") {
			table = s.value()
		}

		if s.token == "(" {
			columns[table] = s.list()
		}

		names := columns[table]
		if names == nil {
			names = yourlsColumns
		}
		if !s.is("VALUES") || !strings.HasSuffix(table, "url") || !slices.Contains(names, "keyword") {
			continue
		}

		for s.is("VALUES", ",") {
			s.scan()
			at := s.at
			if rows++; !emit(at, recordOf(names, s.list())) {
				return
			}
		}

		if s.token != ";" && !s.is("ON") {
			if !emit(s.at, Record{Err: errors.New("the rest of the INSERT statement is missing or cannot be read")}) {
				return
			}
		}
	}

	if rows == 0 {
		emit(0, Record{Err: errors.New("the SQL dump has no rows for a table such as yourls_url")})
	}
}
