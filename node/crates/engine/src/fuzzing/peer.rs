//! Messages between nodes: lease requests and the frames of a transfer.

use crate::cluster::leases::message::{LeaseRequest, LeaseResponse, decode_error, is_lease_request};
use crate::transfer::frames::{Offer, TransferRequest, decode_pages};
use bytes::Bytes;
use quire_vfs::format::PageSize;

/// A lease request encodes to the same bytes, and is recognized by its first byte.
pub fn lease_request(bytes: Bytes) {
    let Some(request) = LeaseRequest::decode(&bytes) else {
        assert!(!decode_error(&bytes).is_empty());
        return;
    };
    assert!(is_lease_request(&bytes));
    let mut again = request.encode().to_vec();
    if let LeaseRequest::Propose { command, .. } | LeaseRequest::ProposeLink { command, .. } = &request {
        again.extend_from_slice(command);
    } else {
        assert_eq!(LeaseRequest::decode(&bytes.slice(..bytes.len() - 1)), None, "truncated");
    }
    assert_eq!(again, bytes);
}

/// A lease response survives a round trip.
pub fn lease_response(bytes: Bytes) {
    let Some(response) = LeaseResponse::decode(&bytes) else { return };
    assert_eq!(LeaseResponse::decode(&response.encode()), Some(response));
}

/// A transfer request encodes to the same bytes.
pub fn transfer_request(bytes: Bytes) {
    let Ok(request) = TransferRequest::decode(bytes.clone()) else { return };
    assert_eq!(request.encode()[4..], bytes[4..]);
}

/// An offer encodes to the same bytes.
pub fn offer(bytes: Bytes) {
    let Some(offer) = Offer::decode(bytes.clone()) else { return };
    assert_eq!(offer.encode()[4..], bytes[4..]);
    assert!(offer.differing <= offer.pages);
}

/// The pages of a frame fill it exactly. The first byte selects the page size.
pub fn pages(body: &[u8]) {
    let Some((&shift, frame)) = body.split_first() else { return };
    let Some(size) = PageSize::new(512 << (shift % 8)) else { return };
    let frame = Bytes::copy_from_slice(frame);
    let Some(pages) = decode_pages(&frame, size, 1000) else { return };
    let mut bytes = 8;
    for (page, image) in pages {
        assert!((1..=1000).contains(&page.0));
        assert_eq!(image.len(), size.bytes());
        bytes += 4 + image.len();
    }
    assert_eq!(bytes, frame.len(), "the frame holds only pages");
}
