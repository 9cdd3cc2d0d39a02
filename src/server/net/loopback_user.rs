//! Finds the user of this host who has opened a TCP connection to this process.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

use crate::procfs;
use crate::system::lock;

/// How often each table is read. The kernel may skip a row of a table that changes while it is read.
const TABLE_READ_ATTEMPTS: usize = 3;

/// From sock_diag(7): the type of both messages, and the lengths of the request and of the answer's fixed part.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;
const ANSWER_BYTES: usize = 88;

/// The uid of the socket at `client` that is connected to `server`. None if no process has that socket. Blocking.
pub(crate) fn uid_of_tcp_client(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    // Reading the tables takes longer with each socket of the host, so callers that time out and return would multiply
    // the threads that do it. It is only for a sandbox without netlink, or a kernel without `tcp_diag`.
    static TURN: Mutex<()> = Mutex::new(());
    ask_kernel(client, server).map(|socket| Some(socket?.uid)).unwrap_or_else(|_| {
        let _turn = lock(&TURN);
        search_tables(client, server)
    })
}

/// A socket of a process on this host.
pub(crate) struct LocalSocket {
    pub uid: u32,
    pub inode: u32,
}

/// Looks the one socket up through netlink, in constant time.
pub(crate) fn ask_kernel(
    client: SocketAddr,
    server: SocketAddr,
) -> io::Result<Option<LocalSocket>> {
    let padded = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let is_v4 = client.ip().to_canonical().is_ipv4();
    let family = if is_v4 { AddressFamily::INET } else { AddressFamily::INET6 };
    let ports = [client.port().to_be_bytes(), server.port().to_be_bytes()].concat();
    let (request_flag, tcp, all_states, any_interface, no_cookie) =
        (1_u16, 6, [0xff; 4], [0; 4], [0xff; 8]);
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &request_flag.to_ne_bytes(),
        &[0; 8],
        &[family.as_raw() as u8, tcp, 0, 0],
        &all_states,
        &ports,
        &padded(client),
        &padded(server),
        &any_interface,
        &no_cookie,
    ];
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&socket, &request.concat(), SendFlags::empty())?;
    let mut answer = [0; ANSWER_BYTES];
    let (len, _) = rustix::net::recv(&socket, &mut answer, RecvFlags::DONTWAIT)?;
    if len < ANSWER_BYTES || answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let [.., uid, inode] = answer.as_chunks().0 else { return Ok(None) };
    // In place of a connection that is gone, the kernel may name a listener on the client's port. A socket that its
    // process has closed has no inode, and is listed as root's.
    let [uid, inode] = [*uid, *inode].map(u32::from_ne_bytes);
    Ok((answer[20..24] == ports && inode != 0).then_some(LocalSocket { uid, inode }))
}

fn search_tables(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let mut tables = (0..TABLE_READ_ATTEMPTS).flat_map(|_| procfs::tcp_socket_tables());
    tables.find_map(|table| find_uid_in_table(&table, client, server))
}

fn find_uid_in_table(table: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let is = |column: &str, wanted: SocketAddr| {
        parse_proc_net_address(column) == Some((wanted.ip().to_canonical(), wanted.port()))
    };
    table.lines().find_map(|row| {
        let columns = Vec::from_iter(row.split_whitespace());
        let [_, local, remote, _, _, _, _, uid, _, inode, ..] = columns[..] else { return None };
        // A socket that its process has closed has no inode, and is listed as root's.
        (is(local, client) && is(remote, server) && inode != "0").then(|| uid.parse().ok())?
    })
}

/// Parses an address, which the kernel prints as hexadecimal words of 32 bits in native byte order.
fn parse_proc_net_address(column: &str) -> Option<(IpAddr, u16)> {
    let (words, port) = column.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some((ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_belongs_to_its_user_until_it_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let mapped = format!("[::ffff:127.0.0.1]:{}", server.port());
        // The machine may lack IPv6.
        for stream in
            [TcpStream::connect(server).unwrap()].into_iter().chain(TcpStream::connect(mapped))
        {
            let (_accepted, client) = listener.accept().unwrap();
            let own = Some(rustix::process::geteuid().as_raw());
            assert_eq!(
                [uid_of_tcp_client(client, server), search_tables(client, server)],
                [own; 2]
            );
            // A process that another test is starting may hold a copy of the socket until its exec.
            drop(stream);
            while uid_of_tcp_client(client, server).is_some() {
                std::thread::yield_now();
            }
        }
    }

    #[test]
    fn a_closed_socket_is_not_taken_for_one_of_root() {
        let ip = format!("{:08X}", u32::from_ne_bytes([127, 0, 0, 1]));
        let row = |uid: u32, inode: u32| {
            format!(
                "0: {ip}:9C40 {ip}:0F84 05 00000000:00000000 00:00000000 00000000 {uid} 0 {inode} 1"
            )
        };
        let [client, server] =
            ["127.0.0.1:40000", "127.0.0.1:3972"].map(|text| text.parse().unwrap());
        assert_eq!(find_uid_in_table(&row(1000, 77), client, server), Some(1000));
        assert_eq!(find_uid_in_table(&row(1000, 77), server, client), None);
        assert_eq!(find_uid_in_table(&row(0, 0), client, server), None);
    }
}
