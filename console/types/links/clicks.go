package links

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

const (
	day            = 24 * time.Hour
	topValues      = 8    // bars per breakdown, before "all others"
	qrDownloadSize = 1000 // pixels
)

// period is a time range for click statistics. step is the size of a bucket, and steps is the number of buckets. The last bucket
// contains the current time.
type period struct {
	Value, Title string
	interval     string
	step         time.Duration
	steps        int
}

var periods = []period{
	{"", "24 hours", "hour", time.Hour, 24},
	{"7d", "7 days", "hour", time.Hour, 7 * 24},
	{"30d", "30 days", "day", day, 30},
	{"1y", "1 year", "day", day, 365},
}

func periodOf(r *page.Request) period {
	return periods[max(slices.IndexFunc(periods, func(p period) bool { return p.Value == r.Get("range") }), 0)]
}

func (p period) start(now time.Time) time.Time {
	return now.UTC().Truncate(p.step).Add(-time.Duration(p.steps-1) * p.step)
}

func statsRequest(r *page.Request) *pb.StatsRequest {
	p := periodOf(r)
	return &pb.StatsRequest{
		ShortCode: r.Text("code"), Domain: r.Get("domain"), From: p.start(r.Now).Format(time.RFC3339), Interval: p.interval, ExcludeBots: r.Get("bots") == "no",
	}
}

type linkView struct {
	Link    *pb.Link
	Stats   *pb.StatsResponse
	Period  period
	Periods []period
}

func resolveRequest(r *page.Request) *pb.ResolveRequest {
	return &pb.ResolveRequest{ShortCode: r.Text("code"), Domain: r.Get("domain")}
}

// load reads the link, and waits for the request's other calls.
func (d *linkView) load(r *page.Request) (_ any, err error) {
	d.Link, err = page.Load(r, pb.NewLinksClient(r.Conn).Resolve, resolveRequest(r))
	if err != nil {
		return nil, err
	}

	r.Title = nameOf(d.Link)
	return d, nil
}

func show(r *page.Request) (any, error) {
	d := &linkView{Period: periodOf(r), Periods: periods}
	r.Go("the clicks", page.IntoIfFound(&d.Stats, pb.NewStatisticsClient(r.Conn).Stats, statsRequest(r)))
	return d.load(r)
}

// Series returns the clicks over time, including the intervals without clicks.
func (d *linkView) Series(now time.Time) chart.Lines {
	byStart := map[string]*pb.StatsPoint{}
	for _, p := range d.Stats.Series {
		byStart[p.Start] = p
	}

	clicks := chart.Series{Name: "clicks"}
	visitors := chart.Series{Name: "visitors"}
	for at := d.Period.start(now); !at.After(now); at = at.Add(d.Period.step) {
		p := byStart[at.Format(time.RFC3339)]
		clicks.Points = append(clicks.Points, chart.Point{At: at, Value: float64(p.GetClicks())})
		visitors.Points = append(visitors.Points, chart.Point{At: at, Value: float64(p.GetUniqueVisitors())})
	}
	return chart.Lines{Title: "Clicks by " + d.Period.interval, Series: []chart.Series{clicks, visitors}}
}

// Breakdowns returns a bar chart of the clicks for each dimension, such as referrer or country.
func (d *linkView) Breakdowns() []chart.Bars {
	s := d.Stats
	return []chart.Bars{
		breakdown("Referrers", s.Referrers), breakdown("Countries", s.Countries), breakdown("Devices", s.Devices),
		breakdown("Browsers", s.Browsers), breakdown("Systems", s.Systems), breakdown("Languages", s.Languages),
	}
}

// breakdown returns a bar chart with at most topValues+1 bars. If there are more values, the last bar is the sum of the rest.
func breakdown(title string, values []*pb.StatsValue) chart.Bars {
	c := chart.Bars{Title: title}
	for i, v := range values {
		if i <= topValues {
			c.Bars = append(c.Bars, chart.Bar{Label: cmp.Or(v.Value, "unknown"), Value: float64(v.Clicks)})
		} else {
			c.Bars[topValues] = chart.Bar{Label: "all others", Value: c.Bars[topValues].Value + float64(v.Clicks)}
		}
	}
	return c
}

func clicksFile(r *page.Request) (any, error) {
	file, err := pb.NewStatisticsClient(r.Conn).StatsCSV(r.Context(), statsRequest(r))
	return page.File{Name: "clicks-" + r.Get("code") + ".csv", Type: file.GetContentType(), Data: file.GetData()}, err
}

// qrCode returns the link's QR code: as an SVG image to show on the page, or as a download if the "format" parameter is set.
func qrCode(r *page.Request) (any, error) {
	req := &pb.QRCodeRequest{ShortCode: r.Text("code"), Domain: r.Get("domain"), Format: "svg"}
	name := ""

	if format := r.Get("format"); format != "" {
		req.Format = format
		req.Size = qrDownloadSize
		name = "qr-" + req.ShortCode + "." + format
	}

	image, err := pb.NewLinksClient(r.Conn).QRCode(r.Context(), req)
	return page.File{Name: name, Type: image.GetContentType(), Data: image.GetData()}, err
}
