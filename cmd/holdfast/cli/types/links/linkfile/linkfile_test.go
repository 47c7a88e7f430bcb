package linkfile

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

const (
	plain  = `"alias":"a","long_url":"https://e.com/"`
	past   = `"imported":{"created_at":"2024-05-06T07:08:09Z","clicks":7}`
	bare   = `{` + plain + `,"imported":{}}`
	titled = `{` + plain + `,"title":"It's",` + past + `}`
)

// files contains the test inputs. Each element of want is a line number, followed by either the expected link as JSON or a substring
// of the expected error.
var files = map[string]struct {
	text string
	want []string
}{
	"Shlink web client": {
		"createdAt,domain,shortCode,shortUrl,longUrl,title,tags,visits\n2024-05-06T09:08:09+02:00,s.test,a,https://s.test/a,https://e.com/,,x|y,7",
		[]string{`2 {` + plain + `,"domain":"s.test","tags":["x","y"],` + past + `}`},
	},
	"Shlink importer, saved by a spreadsheet": {
		"\ufeffLong URL;Tags;Short URL\r\n;;\r\nhttps://e.com/;x, y;https://s.test/a\r\n",
		[]string{`3 {` + plain + `,"domain":"s.test","tags":["x","y"],"imported":{}}`},
	},
	"Shlink API, two pages": {
		`{"shortUrls":{"data":[{"shortCode":"a","shortUrl":"https://s.test/a","longUrl":"https://e.com/","domain":null,"title":null,
		"dateCreated":"2024-05-06T07:08:09+00:00","visitsSummary":{"total":7,"bots":1},"tags":["x"],"forwardQuery":true,
		"deviceLongUrls":{"ios":"https://i.com/","android":null},"meta":{"validUntil":"2030-01-01T00:00:00Z","maxVisits":9}}],"pagination":{}}}
		{"shortUrls":{"data":[{"shortCode":"a","longUrl":"https://e.com/","meta":{"validSince":"9000-01-01T00:00:00Z"}}]}}`,
		[]string{
			`1 {` + plain + `,"tags":["x"],"forward_query":true,"max_clicks":9,"expires_at":"2030-01-01T00:00:00Z",
			"rules":[{"device":"ios","long_url":"https://i.com/"}],` + past + `}`,
			`4 {` + plain + `,"active":false,"imported":{}}`,
		},
	},
	"YOURLS API": {
		`{"links":{"link_1":{"shorturl":"https:\/\/s.test\/y\/a","url":"https:\/\/e.com\/","title":"It's",
		"timestamp":"2024-05-06 07:08:09","ip":"::1","clicks":"7"}},"stats":{"total_links":"1"},"statusCode":200}`,
		[]string{"1 " + titled},
	},
	"YOURLS table":                  {"keyword\turl\ttitle\ttimestamp\tip\tclicks\na\thttps://e.com/\tIt's\t2024-05-06 07:08:09\t::1\t7", []string{"2 " + titled}},
	"YOURLS table without a header": {`"a";"https://e.com/";"It's";"2024-05-06 07:08:09";"::1";"7"`, []string{"1 " + titled}},
	"YOURLS plugin":                 {"source,target,hits\nhttps://s.test/a,https://e.com/,0", []string{"2 " + bare}},
	"YOURLS bulk list":              {"https://e.com/,a", []string{"1 " + bare}},
	"YOURLS dump": {
		"-- it's a dump\n/*!40101 SET NAMES utf8 */;\nINSERT INTO `yourls_log` VALUES (1,'INSERT INTO url VALUES (1);');\n" +
			"INSERT INTO `yourls_url` VALUES ('a','https://e.com/','It\\'s','2024-05-06 07:08:09','::1',7),\n('b');\n" +
			"CREATE TABLE my_url (`url` text, `keyword` varchar(100) DEFAULT '', title text, PRIMARY KEY (`keyword`));\n" +
			"INSERT INTO my_url VALUES ('https://e.com/',0x61,NULL);\ninsert into my_url (keyword, url) values (_binary 'a', 'https://e.com/')",
		[]string{"4 " + titled, "5 1 fields", "7 " + bare, "8 " + bare, "8 missing"},
	},
	"Shlink web client, encoded code": {
		"shortCode,shortUrl,longUrl\nmen%C3%BC,https://s.test/men%C3%BC,https://e.com/",
		[]string{`2 {"alias":"menü","long_url":"https://e.com/","imported":{}}`},
	},
	"Kutt API": {
		`{"data":[{"address":"a","target":"https://e.com/","banned":true,"password":false,"visit_count":7,"link":"https://k.test/a"}]}`,
		[]string{`1 {` + plain + `,"imported":{"clicks":7,"takedown_reason":"banned before the import"}}`},
	},
	"dub API": {
		`[{"key":"a","url":"https://e.com/","ios":"https://i.com/","android":null,"tags":[{"id":"1","name":"x"}],"password":"p"}]`,
		[]string{`1 {` + plain + `,"tags":["x"],"password":"p","rules":[{"device":"ios","long_url":"https://i.com/"}],"imported":{}}`},
	},
	"passwords as yes and no": {"alias,url,password\na,https://e.com/,false\na,https://e.com/,true", []string{"2 " + bare, "3 has a password"}},
	"Bitly":                   {"Bitlink,Long URL\nbit.ly/a,https://e.com/", []string{`2 {` + plain + `,"domain":"bit.ly","imported":{}}`}},
	"fields that do not affect the redirect": {
		"alias,url,title,created_at,clicks\na,https://e.com/,It's,2024-05-06T07:08:09,7\na,https://e.com/,,soon,-1\na,https://e.com/,,9000-01-01,0\n" +
			"a,https://e.com/," + strings.Repeat("記", 200) + ",,",
		[]string{"2 " + titled, "3 " + bare, "4 " + bare, `5 {` + plain + `,"title":"` + strings.Repeat("記", 170) + `","imported":{}}`},
	},
	"fields that do": {"alias,url,expires_at,max_clicks,clicks\na,b,soon,,\na,b,,9,many", []string{"2 use a time", "3 whole number"}},
	"bad CSV": {
		"alias,url,clicks\na,\"open,1\na,b\na,b,many\n\xe9,b,1\na,https://e.com/,0",
		[]string{"2 quoted", "3 2 fields", `4 {"alias":"a","long_url":"b","imported":{}}`, "5 UTF-8", "6 " + bare},
	},
	"bad JSON": {
		"[1,\n{\"long_url\":\"x\",\"pasword\":\"y\"},\n{\"url\":\"x\",\"password\":true},\n" + bare + ",\n{\"long",
		[]string{"1 object", "2 unknown field", "3 has a password", "4 " + bare, "5 rest of the file"},
	},
	"JSON Lines":     {bare + "\n" + titled, []string{"1 " + bare, "2 " + titled}},
	"something else": {"name,age\nann,30", []string{"1 unknown format"}},
}

func TestFormatsAreDetectedAndBadLinesReported(t *testing.T) {
	for name, file := range files {
		t.Run(name, func(t *testing.T) {
			got := slices.Collect(Read([]byte(file.text)))
			if len(got) != len(file.want) {
				t.Fatalf("got %v, want %v", got, file.want)
			}

			for i, r := range got {
				line, want, _ := strings.Cut(file.want[i], " ")
				ok := r.Err != nil && strings.Contains(r.Err.Error(), want)
				if l := new(pb.CreateRequest); protojson.Unmarshal([]byte(want), l) == nil {
					ok = r.Err == nil && proto.Equal(r.Link, l)
				}
				if !ok || fmt.Sprint(r.Line) != line {
					t.Errorf("got %+v, want %s", r, file.want[i])
				}
			}
		})
	}
}

func FuzzRead(f *testing.F) {
	f.Add([]byte(`{"data":[],"pagination":{"totalItems":1}}`))
	for _, file := range files {
		f.Add([]byte(file.text))
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		line := 1
		for r := range Read(data) {
			if r.Line < line || r.Offset > len(data) {
				t.Fatalf("got %+v after line %d", r, line)
			}

			// A link that cannot be encoded would fail its whole batch.
			if _, err := proto.Marshal(r.Link); r.Err == nil && ((r.Link == nil && r.Warning == "") || err != nil) {
				t.Fatalf("got %+v, which cannot be sent: %v", r, err)
			}
			line = r.Line
		}
	})
}

func FuzzTextsSurviveAndAreNotFormulas(f *testing.F) {
	for _, text := range []string{"=1+1", "'=1", "'tis", "-a", "@a", "\t+1", "a|b", "a,b;c", `["a"]`, "a\r\nb\r", `"`, " é ", " ", "\x00", strings.Repeat("a", 600)} {
		f.Add(text)
	}

	f.Fuzz(func(t *testing.T, text string) {
		if !utf8.ValidString(text) {
			return
		}

		want := &pb.CreateRequest{
			Alias: text, LongUrl: "https://e.com/", Title: text, Tags: []string{text}, UserId: text,
			Rules: []*pb.Rule{{LongUrl: text}}, Imported: &pb.Imported{TakedownReason: text},
		}

		// An import shortens tags and titles that the server would reject, so they would not round-trip. A real export never contains
		// such values, so leave them out.
		hasNUL := strings.Contains(text, "\x00")
		if hasNUL || strings.TrimSpace(text) == "" || len(text) > maxTagBytes {
			want.Tags = nil
		}
		if hasNUL || len(text) > maxTitleBytes {
			want.Title = ""
		}

		var b bytes.Buffer
		for _, write := range []func(io.Writer, iter.Seq2[*pb.CreateRequest, error]) error{WriteJSON, WriteCSV} {
			b.Reset()
			err := write(&b, func(yield func(*pb.CreateRequest, error) bool) { yield(want, nil) })
			if got := slices.Collect(Read(b.Bytes())); err != nil || len(got) != 1 || got[0].Err != nil || !proto.Equal(got[0].Link, want) {
				t.Fatalf("got %v, %v from %q, want %v", got, err, &b, want)
			}
		}

		rows, err := csv.NewReader(&b).ReadAll()
		if err != nil || slices.ContainsFunc(rows[1], func(cell string) bool { return strings.IndexAny(cell, "=+-@\t\r") == 0 }) {
			t.Errorf("got %q, %v, want no formula", rows, err)
		}
	})
}
