package logic

import (
	"math"
	"math/big"
	"strconv"
	"strings"
)

// number represents f + residual, so that 64-bit integers stay exact. For an integer beyond 2^53, f is the nearest float64
// and residual is the rounding error.
type number struct {
	f        float64
	residual int64
}

func fromUint(u uint64) number {
	f := float64(u)
	if f == 0x1p64 {
		return number{f, int64(u)}
	}
	return number{f, int64(u - uint64(f))}
}

func fromInt(i int64) number {
	if i < 0 {
		return fromUint(-uint64(i)).negated()
	}
	return fromUint(uint64(i))
}

func asNumber(v any) (number, bool) {
	switch v := v.(type) {
	case float64:
		return number{f: v}, true
	case int:
		return fromInt(int64(v)), true
	case int64:
		return fromInt(v), true
	case uint64:
		return fromUint(v), true
	}
	return number{}, false
}

// parseCost returns the extra evaluation steps to charge for converting s to a number. With many digits or a large exponent,
// ParseFloat can take a thousand times as long as usual, even if other text follows the number.
func parseCost(s string) int {
	const cheapDigits, floatDigits, stepsPerDigit = 32, 350, 4
	rest := strings.TrimLeft(s, "+-._0123456789")
	digits := len(s) - len(rest)
	exponent := 0

	if digits > 0 && rest != "" && (rest[0] == 'e' || rest[0] == 'E') {
		for _, c := range strings.TrimLeft(rest[1:], "+-") {
			if c >= '0' && c <= '9' {
				exponent = 10*exponent + int(c-'0')
			} else if c != '_' {
				break
			}

			if exponent > digits+floatDigits { // cheap to parse, as the result is zero or infinite; some UUIDs start like this
				exponent = 0
				break
			}
		}
	}

	return stepsPerDigit * min(max(digits+exponent-cheapDigits, 0), floatDigits)
}

func (m *Machine) parseNumber(s string) (number, bool) {
	if !m.Spend(parseCost(s)) {
		return number{}, false
	}

	f, err := strconv.ParseFloat(s, 64)
	if mayBeRounded(f) {
		if i, err := strconv.ParseInt(s, 10, 64); err == nil {
			return fromInt(i), true
		}
		if u, err := strconv.ParseUint(s, 10, 64); err == nil {
			return fromUint(u), true
		}
	}
	return number{f: f}, err == nil
}

// mayBeRounded reports whether f is so large that a float64 cannot represent every integer of that magnitude.
func mayBeRounded(f float64) bool { return math.Abs(f) >= 0x1p53 }

func (n number) negated() number    { return number{-n.f, -n.residual} }
func (n number) less(o number) bool { return n.f < o.f || (n.f == o.f && n.residual < o.residual) }

// magnitude returns the absolute value of n, if n fits in an int64 or a uint64.
func (n number) magnitude() (uint64, bool) {
	if n.f != math.Trunc(n.f) || n.less(number{f: -0x1p63}) || !n.less(number{f: 0x1p64}) {
		return 0, false
	}
	if n.f < 0 {
		n = n.negated()
	}
	if n.f == 0x1p64 {
		return uint64(n.residual), true
	}
	return uint64(n.f) + uint64(n.residual), true
}

// value returns n as a float64, or as an int64 or uint64 if a float64 might round it.
func (n number) value() any {
	switch u, ok := n.magnitude(); {
	case !ok || !mayBeRounded(n.f):
		return n.f
	case n.f < 0:
		return int64(-u)
	default:
		return u
	}
}

func (n number) append(b []byte) []byte {
	u, ok := n.magnitude()
	if !ok {
		return strconv.AppendFloat(b, n.f, 'f', -1, 64)
	}
	if math.Signbit(n.f) {
		b = append(b, '-')
	}
	return strconv.AppendUint(b, u, 10)
}

// integer returns n as a big.Int, or nil if it does not fit in an int64 or a uint64.
func (n number) integer() *big.Int {
	u, ok := n.magnitude()
	if !ok {
		return nil
	}

	i := new(big.Int).SetUint64(u)
	if n.f < 0 {
		i.Neg(i)
	}
	return i
}

// calculate applies an arithmetic operator. Except for division, it is exact if the operands and the result are 64-bit integers.
func (m *Machine) calculate(op string, a, b number) number {
	var f float64
	var exact func(z, x, y *big.Int) *big.Int

	switch op {
	case "+":
		f = a.f + b.f
		exact = (*big.Int).Add
	case "-":
		f = a.f - b.f
		exact = (*big.Int).Sub
	case "*":
		f = a.f * b.f
		exact = (*big.Int).Mul
	case "%":
		_, high := math.Frexp(a.f)
		_, low := math.Frexp(b.f)
		m.Spend(max(high-low, 0)) // Mod loops over the bits of the quotient
		f = math.Mod(a.f, b.f)
		exact = (*big.Int).Rem
	default:
		return number{f: a.f / b.f}
	}

	if !math.IsNaN(f) && (mayBeRounded(a.f) || mayBeRounded(b.f) || mayBeRounded(f)) {
		if x, y := a.integer(), b.integer(); x != nil && y != nil {
			switch z := exact(x, x, y); {
			case z.IsInt64():
				return fromInt(z.Int64())
			case z.IsUint64():
				return fromUint(z.Uint64())
			}
		}
	}

	return number{f: f}
}

// operand converts v for arithmetic, where a string that is not a number is treated as 0.
func (m *Machine) operand(v any) number {
	n, ok := asNumber(v)
	if s, isString := v.(string); isString {
		n, _ = m.parseNumber(s)
	} else if !ok {
		m.failType("a number", v)
	}
	return n
}

// toInt converts v to an int. It clamps the value, because Go's conversion of an out-of-range float depends on the platform.
func (m *Machine) toInt(v any) int {
	const bound = 1 << 29
	if f := m.operand(v).f; f > -bound {
		return int(min(f, bound))
	}
	return -bound
}

func (m *Machine) arithmetic(n *node, args []any) any {
	var result number
	switch op := n.op.name; {
	case op == "*":
		result.f = 1
	case op == "-" && len(args) == 1:
		return m.operand(args[0]).negated().value()
	case op == "%":
		result = m.operand(args[0])
		args = args[1:2]
	case op != "+" && len(args) > 0:
		result = m.operand(args[0])
		args = args[1:]
	}

	for _, arg := range args {
		result = m.calculate(n.op.name, result, m.operand(arg))
	}
	return result.value()
}

func (m *Machine) abs(_ *node, args []any) any {
	var n number
	if len(args) > 0 {
		n = m.operand(args[0])
	}
	if math.Signbit(n.f) {
		n = n.negated()
	}
	return n.value()
}

// extreme returns the implementation of "min" or "max".
func extreme(better func(a, b number) bool) func(*Machine, *node, []any) any {
	return func(m *Machine, _ *node, args []any) any {
		if len(args) == 0 {
			return nil
		}

		best := m.operand(args[0])
		for _, arg := range args[1:] {
			if n := m.operand(arg); better(n, best) {
				best = n
			}
		}
		return best.value()
	}
}
