package event

// Columns is a set of the fields of an Event.
type Columns uint16

// The columns, in the order of the fields.
const (
	MessageID Columns = 1 << iota
	Time
	DeviceTime
	Received
	Type
	Name
	UserID
	AnonymousID
	Path
	Country
	DeviceType
	Browser
	Bot
	Properties

	All = Properties<<1 - 1
	// IDColumns are the columns that identify whom an event belongs to.
	IDColumns = UserID | AnonymousID
	// TombstoneColumns are the columns needed to match an event against tombstones.
	TombstoneColumns = IDColumns | Time | DeviceTime | Received
)

// ColumnNames returns the column names used in files and queries. Index i holds the name of column 1<<i.
func ColumnNames() []string {
	return []string{
		"message_id", "time", "device_time", "received", "type", "event", "user_id", "anonymous_id",
		"path", "country", "device", "browser", "bot", "properties",
	}
}

// StringField returns a pointer to the field for a column, or nil if it is not a string column.
func (e *Event) StringField(column Columns) *string {
	switch column {
	case MessageID:
		return &e.MessageID
	case Type:
		return &e.Type
	case Name:
		return &e.Name
	case UserID:
		return &e.UserID
	case AnonymousID:
		return &e.AnonymousID
	case Path:
		return &e.Path
	case Country:
		return &e.Country
	case DeviceType:
		return &e.DeviceType
	case Browser:
		return &e.Browser
	case Properties:
		return &e.Properties
	}

	return nil
}

// TimeField returns a pointer to the field for a column, or nil if it is not a time column.
func (e *Event) TimeField(column Columns) *int64 {
	switch column {
	case Time:
		return &e.Time
	case DeviceTime:
		return &e.DeviceTime
	case Received:
		return &e.Received
	}
	return nil
}
