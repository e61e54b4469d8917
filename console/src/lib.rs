//! A web console for services that use Postrider.
