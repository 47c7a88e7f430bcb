// Package linkfile reads and writes files of short links. It writes CSV and JSON, and also reads the exports of Shlink,
// YOURLS, Kutt, dub and Bitly.
package linkfile

import (
	"bytes"
	"errors"
	"iter"
	"regexp"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// Record is a link in a file, or the reason why a part of the file cannot be read.
type Record struct {
	Line, Offset int               // where the record begins
	Link         *pb.CreateRequest // incomplete or nil if Err is set
	Warning      string            // describes a dropped setting, or concerns the whole file if Link and Err are nil
	CodeIsPath   bool              // the short code was taken from a short URL's path, so it may include a prefix
	Ignored      []string          // the names of the columns that were not understood
	Err          error
}

// Warn appends texts to r.Warning, separated by semicolons.
func (r *Record) Warn(texts ...string) {
	if r.Warning != "" {
		texts = append([]string{r.Warning}, texts...)
	}
	r.Warning = strings.Join(texts, "; ")
}

// emitFunc receives the record at an offset, and reports whether to continue. Offsets must not decrease.
type emitFunc func(offset int, r Record) bool

var sqlStart = regexp.MustCompile(`^(?i)(--|/\*|#\s|(INSERT|REPLACE)\s+(IGNORE|INTO)|(CREATE|DROP|LOCK)\s+(TABLE|DATABASE)|(SET|USE)\s)`)

// Read detects the format of a file and yields its records. It continues after bad records where the syntax allows it.
func Read(data []byte) iter.Seq[Record] {
	data = bytes.TrimPrefix(data, []byte("\ufeff"))
	return func(yield func(Record) bool) {
		line := 1
		countedTo := 0
		emit := func(offset int, r Record) bool {
			line += bytes.Count(data[countedTo:offset], []byte("\n"))
			countedTo = offset
			r.Line = line
			r.Offset = offset

			if r.Link != nil && r.Err == nil {
				r.Warn(fitToLimits(r.Link)...)
			}
			return yield(r)
		}

		switch text := bytes.TrimSpace(data); {
		case len(text) == 0:
			emit(0, Record{Err: errors.New("the file is empty")})
		case text[0] >= 0xfe:
			emit(0, Record{Err: errors.New("the file seems to be in UTF-16: save it as UTF-8")})
		case text[0] == '{' || text[0] == '[':
			readJSON(data, emit)
		case sqlStart.Match(text):
			readSQL(data, emit)
		default:
			readCSV(data, emit)
		}
	}
}

// skip returns the offset of the next byte that is not one of chars.
func skip(data []byte, offset int, chars string) int {
	return len(data) - len(bytes.TrimLeft(data[offset:], chars))
}
