package harness

import (
	encoding "encoding/binary"
	"slices"

	"golang.org/x/sys/unix"
)

// The flags of TCP.
const syn, rst, ack = 0x02, 0x04, 0x10

// tcpSegment returns the TCP part of an IPv4 packet, or nil.
func tcpSegment(packet []byte) []byte {
	if segment := packet[packet[0]&0xf*4:]; packet[9] == unix.IPPROTO_TCP && len(segment) >= 20 {
		return segment
	}
	return nil
}

func opensConnection(packet []byte) bool {
	segment := tcpSegment(packet)
	return segment != nil && segment[13]&(syn|ack) == syn
}

// resetFor returns the packet that resets the sender's connection, or nil if there is nothing to reset.
func resetFor(packet []byte) []byte {
	segment := tcpSegment(packet)
	if segment == nil || segment[13]&rst != 0 {
		return nil
	}
	addresses := slices.Concat(packet[16:20], packet[12:16])
	acknowledged := encoding.BigEndian.AppendUint32(nil, encoding.BigEndian.Uint32(segment[4:])+1)
	tcp := slices.Concat(segment[2:4], segment[:2], segment[8:12], acknowledged, []byte{5 << 4, rst | ack, 7: 0})
	encoding.BigEndian.PutUint16(tcp[16:], checksum(slices.Concat(addresses, []byte{0, unix.IPPROTO_TCP, 0, 20}, tcp)))
	ip := slices.Concat([]byte{0x45, 3: 40, 8: 64, unix.IPPROTO_TCP, 11: 0}, addresses)
	encoding.BigEndian.PutUint16(ip[10:], checksum(ip))
	return append(ip, tcp...)
}

func checksum(data []byte) uint16 {
	var sum uint32
	for word := range slices.Chunk(data, 2) {
		sum += uint32(encoding.BigEndian.Uint16(word))
		sum = sum&0xffff + sum>>16
	}
	return ^uint16(sum)
}
