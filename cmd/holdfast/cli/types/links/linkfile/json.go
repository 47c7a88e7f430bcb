package linkfile

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"slices"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// WriteJSON writes links in the form of a CreateBatchRequest, one per line. It stops at the first error.
func WriteJSON(w io.Writer, all iter.Seq2[*pb.CreateRequest, error]) error {
	out := bufio.NewWriter(w)
	_, _ = out.WriteString(`{"links":[`) // Flush returns the error

	separator := "\n"
	for l, err := range all {
		if err != nil {
			return err
		}

		b, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(l)
		if err != nil {
			return err
		}

		line := bytes.NewBufferString(separator)
		if err := json.Compact(line, b); err != nil { // protojson deliberately randomizes its whitespace
			return err
		}

		if _, err := line.WriteTo(out); err != nil {
			return err
		}
		separator = ",\n"
	}

	_, _ = out.WriteString("\n]}\n") // Flush returns the error
	return out.Flush()
}

var errStopped = errors.New("the caller has stopped reading")

type jsonReader struct {
	*json.Decoder
	data []byte
	emit emitFunc
	// listed counts the links in the file, and total is the number that the exporting service says it has.
	listed, total int64
}

// readJSON reads one JSON document or several concatenated ones, such as the pages of a paginated API response.
func readJSON(data []byte, emit emitFunc) {
	r := &jsonReader{Decoder: json.NewDecoder(bytes.NewReader(data)), data: data, emit: emit}
	for r.next() < len(data) {
		if err := r.readDocument(true); errors.Is(err, errStopped) {
			return
		} else if err != nil {
			emit(r.next(), Record{Err: fmt.Errorf("the rest of the file cannot be read as JSON: %w", err)})
			return
		}
	}

	if r.listed < r.total {
		warning := fmt.Sprintf("the file has only %d of %d links: import the other pages too", r.listed, r.total)
		emit(len(bytes.TrimRight(data, " \t\r\n")), Record{Warning: warning})
	}
}

// next returns the offset of the next value.
func (r *jsonReader) next() int { return skip(r.data, int(r.InputOffset()), " \t\r\n,:") }

// readDocument reads an array of links, an object that contains them, or a single link.
func (r *jsonReader) readDocument(outermost bool) error {
	start := r.next()
	isWrapper := false
	if bytes.HasPrefix(r.data[start:], []byte("[")) {
		return r.each(r.readLink)
	}

	err := r.each(func(key json.Token) error {
		switch {
		case key == "shortUrls" && outermost: // Shlink
			isWrapper = true
			return r.readDocument(false)
		case key == "links" || key == "data":
			isWrapper = true
			return r.each(r.readLink)
		case key == "total": // Kutt
			return r.Decode(&r.total)
		case key == "pagination" || key == "stats":
			return r.readTotal()
		}
		return r.Decode(new(json.RawMessage))
	})
	if err == nil && !isWrapper && !r.emit(start, jsonRecord(r.data[start:r.InputOffset()])) {
		return errStopped
	}

	return err
}

// readTotal reads the pagination object of a Shlink or YOURLS response, which has the total number of links across all pages.
func (r *jsonReader) readTotal() error {
	var raw json.RawMessage
	if err := r.Decode(&raw); err != nil {
		return err
	}

	var totals struct {
		Shlink json.Number `json:"totalItems"`
		YOURLS json.Number `json:"total_links"`
	}
	if json.Unmarshal(raw, &totals) == nil {
		n, _ := cmp.Or(totals.Shlink, totals.YOURLS).Int64() // 0 if there is none
		r.total = max(r.total, n)
	}
	return nil
}

// each calls read for each value of an array or an object.
func (r *jsonReader) each(read func(key json.Token) error) error {
	open, err := r.Token()
	if err != nil {
		return err
	}
	if open != json.Delim('[') && open != json.Delim('{') {
		return errors.New("expected an array or an object")
	}

	for r.More() {
		var key json.Token
		if open == json.Delim('{') {
			if key, err = r.Token(); err != nil {
				return err
			}
		}

		if err := read(key); err != nil {
			return err
		}
	}

	_, err = r.Token()
	return err
}

// readLink decodes the next value as a link and emits its record.
func (r *jsonReader) readLink(json.Token) error {
	r.listed++
	start := r.next()
	var raw json.RawMessage
	err := r.Decode(&raw)
	if err == nil && !r.emit(start, jsonRecord(raw)) {
		return errStopped
	}
	return err
}

// jsonRecord converts one JSON object, in Holdfast's format or another service's, to a record.
func jsonRecord(raw []byte) Record {
	var fields map[string]json.RawMessage
	if json.Unmarshal(raw, &fields) != nil {
		return Record{Err: errors.New("a link must be a JSON object")}
	}

	if fields["long_url"] != nil && fields["link"] == nil { // our own format, in which an unknown field is an error
		l := new(pb.CreateRequest)
		return Record{Link: l, Err: protojson.Unmarshal(raw, l)}
	}

	for _, outer := range []string{"meta", "visitsSummary", "deviceLongUrls"} { // Shlink
		var inner map[string]json.RawMessage
		if json.Unmarshal(fields[outer], &inner) == nil {
			delete(fields, outer)
			for name, value := range inner {
				fields[outer+"."+name] = value
			}
		}
	}

	names := slices.Sorted(maps.Keys(fields))
	cells := make([]string, len(names))
	for i, name := range names {
		if json.Unmarshal(fields[name], &cells[i]) != nil {
			cells[i] = string(fields[name])
		}
	}
	return recordOf(names, cells)
}
