package suggest

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// Retention periods in milliseconds. A user's search counts as a vote for publishing a candidate phrase for voteTTL. Users and learned
// phrases are kept for idleTTL after their last event, and the idempotency records of reports for idempotencyTTL.
const voteTTL, idleTTL, idempotencyTTL = 30 * Day, 180 * Day, hour

const (
	// MaxRecent is the length of a user's search history, MaxTop the length of the list of most searched phrases, and MaxDays the
	// number of days with statistics.
	MaxRecent, MaxTop, MaxDays = 50, 20, 90
	// maxCandidates is the maximum number of candidate phrases in a partition.
	maxCandidates = 1_000_000 / Partitions
	// Users who authenticate with a ticket are untrusted. They are hashed into a fixed number of groups (Groups), each of which may add
	// only maxNewCandidates candidate phrases per partition and day.
	Groups, maxNewCandidates = 1024, 64
)

func count(tx *fsm.Tx, req *state.Count) (*state.Empty, error) {
	c, err := beginUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	for _, r := range req.Reports {
		if err := c.applyReport(r); err != nil {
			return nil, err
		}
	}
	return &state.Empty{}, c.finish()
}

// applyReport applies the aggregated events of one report, unless an idempotency record shows that it is a retry.
func (c *partitionUpdate) applyReport(r *state.Report) error {
	if len(r.Id) > 0 && !inject.On(inject.SkipReportDedup) {
		if seen, err := idempotencyRecords.Get(c.tx, c.id+string(r.Id)); seen != nil || err != nil {
			return err
		}
		idempotencyRecords.Put(c.tx, c.id+string(r.Id), &state.Receipt{Until: int64(c.tx.Now()) + idempotencyTTL})
	}

	for _, t := range r.Tallies {
		AddCounts(c.todayCounts(), t.Counts)
		if err := c.applyTally(r, t); err != nil {
			return err
		}
	}

	for _, v := range r.Visits {
		if err := c.applyVisit(r.Experiment, v); err != nil {
			return err
		}
	}
	return nil
}

// AddCounts adds more, which may be nil, to sum.
func AddCounts(sum, more *state.Counts) {
	sum.Searched += more.GetSearched()
	sum.Shown += more.GetShown()
	sum.Clicked += more.GetClicked()
	sum.Converted += more.GetConverted()

	for i, clicks := range more.GetPositions() {
		if i == len(sum.Positions) {
			sum.Positions = append(sum.Positions, 0)
		}
		sum.Positions[i] += clicks
	}
}

// todayCounts returns the counters of the current day. On a new day, it drops expired days and resets the groups' candidate limits.
func (c *partitionUpdate) todayCounts() *state.Counts {
	s, today := c.stats, int64(c.tx.Now())/Day
	if len(s.Days) == 0 || s.Days[len(s.Days)-1].Number < today {
		s.Days = slices.DeleteFunc(s.Days, func(d *state.Day) bool { return d.Number <= today-MaxDays })
		s.Days = append(s.Days, &state.Day{Number: today, Counts: &state.Counts{}})
		s.Begun = nil
	}
	return s.Days[len(s.Days)-1].Counts
}

func (c *partitionUpdate) addCounts(e *state.Entry, counts *state.Counts) {
	e.Counts = cmp.Or(e.Counts, &state.Counts{})
	if AddCounts(e.Counts, counts); counts.Searched > 0 {
		e.Slow = plus(e.Slow, WeightAt(counts.Searched*UnitWeight, c.tx.Now(), PopularityHalfLife))
		e.Fast = plus(e.Fast, WeightAt(counts.Searched*UnitWeight, c.tx.Now(), TrendHalfLife))
	}
}

// applyTally adds the events for one phrase. A published phrase is republished only after its counts have grown noticeably, which
// limits the number of changes that nodes must apply to their in-memory copies.
func (c *partitionUpdate) applyTally(r *state.Report, t *state.Tally) error {
	e, err := published.GetNoCopy(c.tx, c.id+t.Normal)
	if err != nil {
		return err
	}
	if e == nil {
		return c.learn(r, t)
	}

	c.addCounts(e, t.Counts)
	published.PutNoCopy(c.tx, c.id+t.Normal, e)
	if t.Counts.Searched == 0 {
		return nil
	}
	if e.Until != 0 {
		e.Until = int64(c.tx.Now()) + idleTTL
	}
	if hasGrown(plus(e.Imported, e.Slow), e.Published.Slow) || hasGrown(trendOf(e.Fast), e.Published.Fast) {
		c.publish(e, e.Published)
	}

	c.updateTop(e)
	return nil
}

// learn counts the events for a candidate (unpublished) phrase, and publishes it once enough distinct users have searched for it.
func (c *partitionUpdate) learn(r *state.Report, t *state.Tally) error {
	key, now := c.id+string(t.Hash), int64(c.tx.Now())
	e, err := learning.GetNoCopy(c.tx, key)
	switch {
	case err != nil:
		return err
	case e == nil && (len(t.Voters) == 0 || c.totals.Learning >= maxCandidates || !c.admitCandidate(r.Group)):
		return nil
	case e == nil:
		e = &state.Entry{}
		c.totals.Learning++
		c.tx.ExpireAt(append([]byte{learning.Prefix}, key...), fsm.Time(now+voteTTL))
	}

	c.addCounts(e, t.Counts)
	learning.PutNoCopy(c.tx, key, e)
	if len(t.Voters) == 0 {
		return nil
	}

	e.Until = now + voteTTL
	e.Voters = slices.DeleteFunc(e.Voters, func(v *state.Voter) bool { return v.Until <= now || slices.Contains(t.Voters, v.Hash) })
	for _, hash := range t.Voters {
		e.Voters = append(e.Voters, &state.Voter{Hash: hash, Until: e.Until})
	}

	e.Voters = e.Voters[max(len(e.Voters)-int(r.MinUsers), 0):]
	if len(e.Voters) < int(r.MinUsers) || c.totals.Cost+int64(t.Cost) > r.MaxCost {
		return nil
	}

	if e, err = c.deleteCandidate(t.Hash); err != nil {
		return err
	}

	e.Cost = t.Cost
	e.Until = now + idleTTL
	c.totals.Phrases++
	c.totals.Cost += int64(t.Cost)
	c.tx.ExpireAt(append([]byte{published.Prefix}, c.id+t.Normal...), fsm.Time(e.Until))
	c.publish(e, &state.Phrase{Normal: t.Normal, Text: t.Text})
	c.updateTop(e)
	return nil
}

// admitCandidate counts a new candidate phrase against a group's daily limit. It returns false if the limit has been reached.
func (c *partitionUpdate) admitCandidate(group uint32) bool {
	if group == 0 {
		return true
	}
	if len(c.stats.Begun) != Groups {
		c.stats.Begun = make([]byte, Groups)
	}

	count := &c.stats.Begun[group%Groups]
	if *count >= maxNewCandidates {
		return false
	}

	*count++
	return true
}

// updateTop updates the list of most searched phrases for a published phrase.
func (c *partitionUpdate) updateTop(e *state.Entry) {
	top, searched := c.stats.Top, e.Counts.GetSearched()
	if searched == 0 || (len(top) == MaxTop && searched < top[MaxTop-1].Searched) {
		return
	}

	top = slices.DeleteFunc(top, func(t *state.Top) bool { return t.Normal == e.Published.Normal })
	pos := 0
	for pos < len(top) && top[pos].Searched >= searched {
		pos++
	}

	top = slices.Insert(top, pos, &state.Top{Normal: e.Published.Normal, Text: e.Published.Text, Searched: searched})
	c.stats.Top = top[:min(len(top), MaxTop)]
}

// changeUser applies f to a user's row, and extends the row's TTL to idleTTL.
func (c *partitionUpdate) changeUser(hash []byte, f func(*state.User)) error {
	key, now := c.id+string(hash), int64(c.tx.Now())
	u, err := users.GetNoCopy(c.tx, key)
	if err != nil {
		return err
	}
	if u == nil {
		c.tx.ExpireAt(append([]byte{users.Prefix}, key...), fsm.Time(now+idleTTL))
	}
	c.totals.UserBytes -= int64(u.GetCountedBytes())
	if u.GetUntil() <= now {
		u = &state.User{}
	}
	u.Until = now + idleTTL
	f(u)

	if c.tx.Level() >= fsm.IsolationLevel {
		u.CountedBytes = uint32(len(key) + u.SizeVT())
		c.totals.UserBytes += int64(u.CountedBytes)
	}
	users.PutNoCopy(c.tx, key, u)
	return nil
}

// applyVisit adds a user's searches to their history, and counts the user in the current experiment.
func (c *partitionUpdate) applyVisit(experiment uint32, v *state.Visit) error {
	return c.changeUser(v.Hash, func(u *state.User) {
		for _, s := range v.Searches {
			others := slices.DeleteFunc(u.Recent, func(old *state.Search) bool { return old.Id == s.Id })
			u.Recent = slices.Insert(others[:min(len(others), MaxRecent-1)], 0, s)
		}

		if experiment >= c.stats.Experiment { // the reporting node may not know the latest experiment yet
			c.countInExperiment(u, experiment, v)
		}
	})
}

// countInExperiment counts a user at most once in each counter of an experiment.
func (c *partitionUpdate) countInExperiment(u *state.User, experiment uint32, v *state.Visit) {
	s := c.stats
	if experiment > s.Experiment {
		s.Experiment = experiment
		s.Profiles = nil
	}

	for len(s.Profiles) <= int(v.Profile) {
		s.Profiles = append(s.Profiles, &state.ProfileCounts{})
	}

	counts := s.Profiles[v.Profile]
	if u.Experiment != experiment {
		u.Experiment = experiment
		u.Clicked = false
		u.Converted = false
		counts.Users++
	}

	if v.Clicked && !u.Clicked {
		u.Clicked = true
		counts.Clicked++
	}

	if v.Converted && !u.Converted {
		u.Converted = true
		counts.Converted++
	}
}

func putUser(tx *fsm.Tx, req *state.PutUser) (*state.Empty, error) {
	c, err := beginUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	if err := c.changeUser(req.Hash, func(u *state.User) { u.Categories = req.Categories }); err != nil {
		return nil, err
	}
	return &state.Empty{}, c.finish()
}

func deleteUser(tx *fsm.Tx, req *state.Ref) (*state.Empty, error) {
	key := string(req.Partition) + string(req.Hash)
	u, err := users.GetNoCopy(tx, key)
	if err != nil {
		return nil, err
	}

	users.Delete(tx, key)
	return &state.Empty{}, uncountUser(tx, req.Partition, u)
}

// uncountUser subtracts the size of u from its partition's byte usage. u may be nil.
func uncountUser(tx *fsm.Tx, partition []byte, u *state.User) error {
	if u.GetCountedBytes() == 0 {
		return nil
	}

	p, err := partitions.GetNoCopy(tx, string(partition))
	if p == nil || p.DroppedUntil != 0 {
		return err
	}
	p.UserBytes -= int64(u.CountedBytes)
	partitions.PutNoCopy(tx, string(partition), p)
	return nil
}

// UsedBytes returns the number of bytes that partition p counts toward the quota of its index. p may be nil.
func UsedBytes(p *state.Partition) int64 {
	const learningBytes = 256 // estimated size of a candidate phrase's row with a few voters
	return p.GetCost() + learningBytes*p.GetLearning() + p.GetUserBytes()
}
